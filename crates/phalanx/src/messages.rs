//! Formats counts and error chains for messages.

use std::fmt::Write as _;

/// Formats a count followed by the singular or the plural phrase.
pub(crate) fn counted(count: usize, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}

/// Formats an error with its chain of causes. A cause is skipped if the message already ends with it.
pub(crate) fn causes(error: &anyhow::Error) -> String {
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

    #[test]
    fn count_of_one_is_singular() {
        let formatted = |count| counted(count, "flow is", "flows are");
        assert_eq!([formatted(0), formatted(1), formatted(2)], ["0 flows are", "1 flow is", "2 flows are"]);
    }
}
