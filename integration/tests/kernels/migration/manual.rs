//! Takes the commands from the manual, so that the page and the test cannot drift apart.

const PAGE: &str = include_str!("../../../../docs/set-up/from-keepalived.md");

/// Returns each block of commands under a heading, with the machine that its first line names.
///
/// The manual's subnet is replaced with the fixture's.
pub(super) fn commands(heading: &str) -> Vec<(&'static str, String)> {
    let (_, rest) =
        PAGE.split_once(&format!("\n{heading}\n")).unwrap_or_else(|| panic!("no heading {heading}"));
    let section = rest.split("\n##").next().unwrap_or(rest);
    let blocks = section.split("```sh\n# On ").skip(1).map(|block| {
        let (code, _) = block.split_once("```").expect("the end of the block");
        let (place, commands) = code.split_once('\n').expect("commands");
        (place, commands.replace("10.0.1.", "10.9.1."))
    });
    let blocks: Vec<_> = blocks.collect();
    assert!(!blocks.is_empty(), "no commands under {heading}");
    blocks
}
