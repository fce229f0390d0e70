//! Keeps the two forms of an edit's warnings equal.

use crate::{EditResult, EditWarning};

impl EditResult {
    /// Adds a warning to both `warnings` and `warning_details`.
    pub fn warn(&mut self, warning: impl Into<EditWarning>) {
        let warning = warning.into();
        self.warnings.push(match warning.line {
            0 => warning.message.clone(),
            line => format!("line {line}: {}", warning.message),
        });
        self.warning_details.push(warning);
    }
}

impl From<String> for EditWarning {
    fn from(message: String) -> Self {
        Self { line: 0, message }
    }
}
