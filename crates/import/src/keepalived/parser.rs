//! Builds the tree of statements, and supplies missing braces.

use std::mem;
use std::path::Path;

use super::passwords::Passwords;
use super::statement::CHECKERS;
use super::statement::Statement;
use super::tokenizer::{self, Token};
use crate::notes::{At, ImportError, Location, Notes};

/// The deepest nesting of blocks. Valid files have four levels.
const MAX_DEPTH: usize = 16;

/// The blocks that cannot be inside another.
const TOP_LEVEL: &[&str] = &[
    "global_defs",
    "static_ipaddress",
    "virtual_server",
    "virtual_server_group",
    "vrrp_instance",
    "vrrp_script",
    "vrrp_sync_group",
];

/// Returns a statement whose block is the whole configuration.
pub(super) fn parse(
    lines: &[At<String>],
    passwords: &mut Passwords,
    notes: &mut Notes,
) -> Result<Statement, ImportError> {
    let root = Statement::new(Location::file(Path::new("")), Vec::new(), false);
    let mut parser = Parser { current: root, outer: Vec::new(), notes };
    for At { value: line, location } in lines {
        let (mut words, mut has_slip) = (Vec::new(), false);
        for token in tokenizer::tokenize(line, passwords).map_err(|_| location.refuse_template())? {
            if let Token::Word(word) = token {
                words.push(word);
                continue;
            }
            if token == Token::Slip {
                has_slip = true;
                continue;
            }
            parser.statement(mem::take(&mut words), mem::take(&mut has_slip), location);
            if token == Token::Open {
                parser.open(location);
            } else if !parser.close() {
                parser.notes.left_out(location, "a closing brace", "no block is open");
            }
            if parser.outer.len() > MAX_DEPTH {
                return Err(location.refuse(format!("blocks are nested more than {MAX_DEPTH} deep")));
            }
        }
        parser.statement(words, has_slip, location);
    }
    parser.close_to(0);
    Ok(parser.current.finish())
}

struct Parser<'a> {
    /// The innermost open block.
    current: Statement,
    /// The blocks around it, starting with the root.
    outer: Vec<Statement>,
    notes: &'a mut Notes,
}

impl Parser<'_> {
    fn statement(&mut self, words: Vec<String>, has_slip: bool, location: &Location) {
        if words.is_empty() {
            return;
        }
        let statement = Statement::new(location.clone(), words, has_slip);
        let keyword = statement.keyword.as_str();
        let is_checker = CHECKERS.contains(&keyword);
        if let Some(last) = self.current.children().last().filter(|last| last.block.is_none()) {
            let lacks_brace = match last.keyword.as_str() {
                "virtual_server" | "vrrp_instance" => !TOP_LEVEL.contains(&keyword),
                "real_server" => is_checker || keyword == "weight",
                _ => false,
            };
            if lacks_brace {
                self.notes.changed(&last.location, format!("added the opening brace of {}", last.label()));
                self.open(location);
            }
        }
        let depth_of =
            |parent| self.outer.iter().chain([&self.current]).position(|open| open.keyword == parent);
        let depth = match keyword {
            "real_server" | "sorry_server" => depth_of("virtual_server"),
            _ if is_checker => depth_of("real_server"),
            _ => TOP_LEVEL.contains(&keyword).then_some(0),
        };
        if let Some(depth) = depth {
            self.close_to(depth);
        }
        self.current.block.get_or_insert_default().push(statement);
    }

    /// Opens the block of the last statement, which may be on an earlier line.
    fn open(&mut self, location: &Location) {
        let last = self.current.block.get_or_insert_default().pop_if(|last| last.block.is_none());
        let mut inner = last.unwrap_or_else(|| Statement::new(location.clone(), Vec::new(), false));
        inner.block = Some(Vec::new());
        self.outer.push(mem::replace(&mut self.current, inner));
    }

    /// Closes the innermost block. Returns false if none is open.
    fn close(&mut self) -> bool {
        let Some(outer) = self.outer.pop() else { return false };
        let inner = mem::replace(&mut self.current, outer);
        self.current.block.get_or_insert_default().push(inner.finish());
        true
    }

    fn close_to(&mut self, depth: usize) {
        while self.outer.len() > depth {
            self.notes.changed(&self.current.location, "added the closing brace of this block");
            self.close();
        }
    }
}
