//! The codes of problems, by which alerts and scripts select them.

use phalanx_admin::Code;

use super::inventory::{assert_kept, columns, ensure};

/// Entries are `CODE SEVERITY`, with the code's lowest severity. A critical problem never becomes a warning, because an
/// alert that selects the severity would no longer fire.
#[test]
fn released_problem_codes_are_kept() {
    assert_kept("problems", &["no_such_code warning", "member_down critical"], |entry| {
        let [name, severity] = columns(entry);
        let code = Code::ALL.iter().find(|code| code.name() == name).ok_or("no problem has this code")?;
        let today = code.definition().severity.as_str();
        ensure(today == severity || today == "critical", format!("the severity is now {today}"))
    });
}
