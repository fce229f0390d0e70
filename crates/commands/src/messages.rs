//! Formats error chains for messages.

use std::fmt::Write as _;

/// Formats an error with its chain of causes. A cause is skipped if the message already ends with it.
pub fn causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.ends_with(&cause) {
            let _ = write!(text, ": {cause}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot listen: {source}")]
    struct WithSource {
        source: std::io::Error,
    }

    #[test]
    fn cause_is_not_repeated() {
        let with_source =
            anyhow::Error::new(WithSource { source: std::io::Error::other("the port is taken") });
        assert_eq!(causes(&with_source), "cannot listen: the port is taken");
        assert_eq!(causes(&with_source.context("start")), "start: cannot listen: the port is taken");
        let with_context = anyhow::anyhow!("the port is taken").context("cannot listen");
        assert_eq!(causes(&with_context), "cannot listen: the port is taken");
    }
}
