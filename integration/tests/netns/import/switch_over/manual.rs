//! Takes the commands from the manual, so that the page and the test cannot drift apart.

const PAGE: &str = include_str!("../../../../../docs/set-up/from-haproxy.md");

/// The machines on which a block runs.
#[derive(Clone, Copy)]
pub(super) enum Place {
    Master,
    Others,
    AllMasterFirst,
    AllMasterLast,
}

/// A block of shell commands.
pub(super) struct Block {
    pub(super) place: Place,
    pub(super) lines: Vec<String>,
}

impl Block {
    fn parse(code: &str) -> Self {
        let place = match code.lines().next().and_then(|line| line.strip_prefix("# On ")) {
            Some("the master") => Place::Master,
            Some("every other machine") => Place::Others,
            Some("every machine, first on the master") => Place::AllMasterFirst,
            Some("every machine, last on the master") => Place::AllMasterLast,
            other => panic!("unknown place: {other:?}"),
        };
        Self { place, lines: code.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect() }
    }

    pub(super) fn replacing(&self, from: &str, to: &str) -> Self {
        assert!(self.lines.iter().any(|line| line.contains(from)), "no line has {from}");
        Self { place: self.place, lines: self.lines.iter().map(|line| line.replace(from, to)).collect() }
    }
}

/// Returns all blocks under a heading.
pub(super) fn blocks<const COUNT: usize>(heading: &str) -> [Block; COUNT] {
    let (_, rest) =
        PAGE.split_once(&format!("\n{heading}\n")).unwrap_or_else(|| panic!("no heading {heading}"));
    let section = rest.split("\n##").next().unwrap_or(rest);
    let code = section.split("```sh\n").skip(1).map(|rest| rest.split_once("```").expect("an end").0);
    let found: Vec<Block> = code.map(Block::parse).collect();
    found.try_into().unwrap_or_else(|_| panic!("{heading} does not have {COUNT} blocks"))
}
