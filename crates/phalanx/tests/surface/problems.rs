//! The codes of problems, by which alerts and scripts select them.

use phalanx_admin::Code;

use super::inventory::{assert_kept, columns, ensure};

/// The codes that were released as critical, and are warnings because clients are served. The changelog names each.
const LOWERED: [&str; 3] = ["gossip_port_blocked", "handoffs_blocked", "transfer_port_blocked"];

/// Entries are `CODE SEVERITY`, with the code's usual severity. No other critical code becomes a warning, because an alert that
/// selects the severity would no longer fire.
#[test]
fn released_problem_codes_are_kept() {
    assert_kept("problems", &["no_such_code warning", "member_down critical"], |entry| {
        let [name, severity] = columns(entry);
        let code = Code::ALL.iter().find(|code| code.name() == name).ok_or("no problem has this code")?;
        let today = code.definition().severity.as_str();
        ensure(
            today == severity || today == "critical" || LOWERED.contains(&name),
            format!("the severity is now {today}"),
        )
    });
}
