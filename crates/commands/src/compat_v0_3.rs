//! Recovers from sentences the fields that daemons of version 0.3 and earlier do not send.
//!
//! This is the only code that parses a daemon's sentences. Those releases are fixed, so their wording cannot change.

use phalanx_admin::{EditResult, EditWarning, FieldError, MemberStatus};

/// Returns [`FieldError::counts_omitted`].
pub(crate) fn counts_omitted(FieldError { field, line, message, counts_omitted }: &FieldError) -> bool {
    counts_omitted.unwrap_or_else(|| field.is_empty() && *line == 0 && message.contains(" more error"))
}

/// Returns [`EditResult::warning_details`].
pub(crate) fn warning_details(result: &EditResult) -> Vec<EditWarning> {
    if result.warning_details.len() == result.warnings.len() {
        return result.warning_details.clone();
    }
    let located = |warning: &str| {
        let (line, message) = warning.strip_prefix("line ")?.split_once(": ")?;
        Some(EditWarning { line: line.parse().ok()?, message: message.to_owned() })
    };
    result.warnings.iter().map(|warning| located(warning).unwrap_or_else(|| warning.clone().into())).collect()
}

/// Returns [`MemberStatus::pending_weight`].
pub(crate) fn pending_weight(member: &MemberStatus) -> Option<u32> {
    member.pending_weight.or_else(|| member.waits.as_ref()?.strip_prefix("weight ")?.parse().ok())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use phalanx_admin::AdminSource as _;
    use phalanx_testkit::admin::Fake;

    use super::*;

    #[test]
    fn count_of_errors_is_recognised_by_its_text_only_without_the_field() {
        let is_count = |message: &str, field| {
            counts_omitted(&FieldError {
                field: String::new(),
                line: 0,
                message: message.into(),
                counts_omitted: field,
            })
        };
        assert!(is_count("3 more errors not shown", None) && is_count("reworded", Some(true)));
        assert!(!is_count("reworded", None) && !is_count("3 more errors not shown", Some(false)));
    }

    #[test]
    fn warnings_of_both_versions_have_the_same_details() {
        let mut result = EditResult::default();
        result.warn(EditWarning { line: 3, message: "service.backend: there is none".into() });
        result.warn("nothing is stored".to_owned());
        let old = EditResult { warning_details: Vec::new(), ..result.clone() };
        assert_eq!(old.warnings, ["line 3: service.backend: there is none", "nothing is stored"]);
        assert_eq!(warning_details(&old), result.warning_details);
        result.warnings[0] = "reworded".into();
        assert_eq!(warning_details(&result), result.warning_details);
    }

    #[tokio::test]
    async fn pending_weight_comes_from_the_field_or_the_old_text() {
        let member = Arc::new(Fake { ready: true }).members().await.members.remove(0);
        let weight = |waits: &str, field| {
            pending_weight(&MemberStatus {
                waits: Some(waits.into()),
                pending_weight: field,
                ..member.clone()
            })
        };
        assert_eq!([weight("weight 50", None), weight("reworded", Some(7))], [Some(50), Some(7)]);
        assert_eq!(weight("to leave", None), None);
    }
}
