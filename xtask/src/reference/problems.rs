//! An entry for each problem code, from the codes' table.

use std::fmt::Write as _;

use phalanx_admin::Code;

use super::Parts;
use super::markdown::sentence;

pub(super) fn parts() -> Parts {
    let mut codes: Vec<_> = Code::ALL.iter().map(|code| code.definition()).collect();
    codes.sort_by_key(|code| code.name);
    let mut entries = String::new();
    for code in codes {
        let (name, severity) = (code.name, code.severity.as_str());
        let (meaning, remedy) = (sentence(code.meaning), sentence(code.remedy));
        let mut delays = String::new();
        if !code.raise_after.is_zero() {
            let _ =
                write!(delays, " It is reported once it has lasted for {} s.", code.raise_after.as_secs());
        }
        if !code.clear_after.is_zero() {
            let _ = write!(delays, " It ends {} s after it was last detected.", code.clear_after.as_secs());
        }
        let _ = write!(
            entries,
            "### `{name}`\n\n*{severity}*. {meaning}{delays}\n\n{remedy}{}\n\n",
            code.details
        );
    }
    Parts::from([("problems".to_owned(), entries)])
}
