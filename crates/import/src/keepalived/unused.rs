//! Adds a note for every statement and argument that the converter has not read.

use super::Reader;
use super::keywords::{self, Absence};
use super::preprocessor::MISSING_FILE;
use super::statement::{Statement, Usage};
use crate::ipvs;
use crate::notes::Obstacle;

pub(super) const MISSPELLED: &str =
    "read as it is meant, but keepalived may ignore or misread this spelling: compare with `ipvsadm -Ln`";

/// The note on a word that is not among keepalived's keywords, or not in this block.
const UNKNOWN: &str = "it is no keyword of keepalived in this place, so keepalived ignores it too";

/// Reports the statements of a virtual server or a VRRP instance without which it cannot be imported.
pub(super) fn find_obstacle(block: &Statement, reader: &mut Reader<'_>) {
    for statement in block.children() {
        match (statement.usage(), keywords::absence(&statement.keyword, reader.is_on_members)) {
            _ if statement.keyword == MISSING_FILE => {
                reader.obstruct(statement, "the missing file may have a check or a server");
            }
            (Usage::Whole | Usage::Partial, _) => find_obstacle(statement, reader),
            (Usage::Unread, Some(Absence::Fatal(why))) => reader.obstruct(statement, why),
            (Usage::Unread, _) if block.is_real_server() && statement.keyword == "track_file" => {
                reader.obstruct(statement, "a file chooses the server, which needs a script check");
            }
            // Forks of keepalived have further checkers.
            (Usage::Unread, None) if block.is_real_server() && statement.keyword.ends_with("_check") => {
                reader.obstruct(statement, "Phalanx has no such check; use a script check");
            }
            _ => {}
        }
    }
}

/// Returns the obstacle of all sections, if the file is for another network namespace.
pub(super) fn namespace(root: &Statement) -> Option<Obstacle> {
    let globals =
        root.children().iter().filter(|child| child.keyword == "global_defs").flat_map(Statement::children);
    let mut all = root.children().iter().chain(globals);
    let line = all.find(|line| {
        keywords::NAMESPACES.split(' ').any(|keyword| line.keyword == keyword) && line.peek(1).is_some()
    })?;
    line.dismiss();
    Some(line.obstacle(keywords::OTHER_NETWORK))
}

pub(super) fn note(block: &Statement, reader: &mut Reader<'_>) {
    for statement in block.children() {
        let (location, label) = (&statement.location, statement.label());
        match statement.usage() {
            Usage::Dismissed => {}
            // The preprocessor has noted it.
            _ if statement.keyword == MISSING_FILE => {}
            usage @ (Usage::Whole | Usage::Partial) => {
                if matches!(usage, Usage::Partial) {
                    let what = format!("the last words of {label}");
                    reader.notes.left_out(location, what, "they are not expected there");
                }
                if statement.is_misspelled(block) {
                    reader.notes.review(location, MISSPELLED);
                }
                note(statement, reader);
            }
            Usage::Overridden => reader.note_left_out(statement, "another line overrides it"),
            Usage::Unread => {
                // A variable in place of a keyword may stand for whole blocks.
                reader.refuse_if(statement.peek(0).is_some_and(ipvs::has_variable), statement);
                match keywords::absence(&statement.keyword, reader.is_on_members) {
                    Some(Absence::Harmless(why)) => {
                        reader.notes.harmless(location, label, why);
                        // A sync group can have hooks and trackers.
                        if statement.keyword == "vrrp_sync_group" {
                            note(statement, reader);
                        }
                    }
                    Some(Absence::Noted(why) | Absence::Fatal(why)) => reader.note_left_out(statement, why),
                    None => reader.note_left_out(statement, UNKNOWN),
                }
            }
        }
    }
}
