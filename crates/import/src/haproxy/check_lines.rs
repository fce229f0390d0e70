//! Tracks which lines define a proxy's health check, as src/tcpcheck.c of HAProxy 2.6 does.
//!
//! The last check option wins. Rules are inherited only as a whole, and only together with their option. Flags are no
//! rules: each is inherited by itself, and replaces nothing.

use super::sections::Line;
use crate::notes::Notes;

#[derive(Default)]
pub(super) struct CheckLines<'a> {
    /// The last option, such as `option httpchk`.
    pub(super) option: Option<&'a Line>,
    /// The lines of the current section: its `http-check` and `tcp-check` rules, and its last option.
    own: Vec<&'a Line>,
    /// Likewise, the lines that were in force at the end of the `defaults`.
    inherited: Vec<&'a Line>,
    /// The lines `http-check disable-on-404` and `http-check send-state`, of this section or inherited.
    flags: Vec<&'a Line>,
}

impl<'a> CheckLines<'a> {
    pub(super) fn begin_section(&mut self) {
        self.inherited = self.rules();
        self.own.clear();
    }

    pub(super) fn set_option(&mut self, line: &'a Line, notes: &mut Notes) {
        if let Some(index) = self.own.iter().rposition(|own| own.keyword() == "option") {
            let why = "a later one replaces it, in HAProxy too";
            notes.left_out(&self.own.remove(index).location, "the check option", why);
        }
        self.option = Some(line);
        self.own.push(line);
    }

    pub(super) fn add_rule(&mut self, line: &'a Line) {
        match line.words()[..] {
            ["http-check", "disable-on-404" | "send-state"] => self.flags.push(line),
            _ => self.own.push(line),
        }
    }

    /// Returns the option and the rules that HAProxy runs, in their order, and then the flags that apply.
    pub(super) fn in_force(&self) -> Vec<&'a Line> {
        let mut lines = self.rules();
        if self.option.is_some_and(|option| option.words()[1] == "httpchk") {
            lines.extend(&self.flags);
        }
        lines
    }

    fn rules(&self) -> Vec<&'a Line> {
        let Some(option) = self.option else { return Vec::new() };
        let keyword = match option.words()[1] {
            "httpchk" => "http-check",
            "tcp-check" => "tcp-check",
            _ => return vec![option],
        };
        let has_own_option = self.own.iter().any(|line| line.keyword() == "option");
        let has_own_rules = self.own.iter().any(|line| line.keyword() == keyword);
        // A repeated `option httpchk` begins a new check, but a repeated `option tcp-check` does not.
        let is_own = has_own_rules || (has_own_option && keyword == "http-check");
        let lines = if is_own { &self.own } else { &self.inherited };
        let mut lines: Vec<&Line> = lines
            .iter()
            .copied()
            .filter(|line| line.keyword() == keyword || std::ptr::eq(*line, option))
            .collect();
        if !lines.iter().any(|line| line.keyword() == "option") {
            lines.insert(0, option);
        }
        lines
    }

    /// Returns a rule of the section that combines with an inherited `option httpchk`.
    pub(super) fn rule_without_own_option(&self) -> Option<&'a Line> {
        let has_own_option = self.own.iter().any(|line| line.keyword() == "option");
        self.own.iter().copied().find(|line| !has_own_option && line.keyword() == "http-check")
    }

    /// Notes the section's rules that HAProxy ignores.
    pub(super) fn note_unused(&self, notes: &mut Notes) {
        let used = self.option.map(|option| option.words()[1]);
        for line in self.own.iter().chain(&self.flags) {
            if !matches!(
                (line.keyword(), used),
                ("option", _) | ("http-check", Some("httpchk")) | ("tcp-check", Some("tcp-check"))
            ) {
                notes.left_out(
                    &line.location,
                    line.keyword(),
                    "its option is not in force, so HAProxy ignores it too",
                );
            }
        }
    }
}
