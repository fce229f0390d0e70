//! `cargo xtask page`: type-checks the web page, and runs its tests in `crates/admin-server/page/test`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use clap::ValueEnum;

use crate::{cargo, execute, target};

const PAGE: &str = "crates/admin-server/page";

/// The browser scenario to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Browser {
    /// Drain a backend, block a client and make a member leave, using the page's controls. Takes half a minute.
    Steer,
    /// Show a member's failure, and then a large cluster.
    Story,
    /// Sign in with a token over TLS, add and remove backends, and restore a revision.
    Catalog,
    /// Three sites with a cut link.
    Sites,
    /// Answer an operator's questions about three services and a client, on screens of three widths.
    Questions,
    /// Drain and fail a host that is in 60 services.
    Sixty,
    /// Two sites with BGP, UDP and IPv6. Needs BIRD.
    Routed,
    /// Run all scenarios.
    All,
}

pub(crate) fn run(root: &Path, browser: Option<Browser>, pictures: Option<&Path>) -> Result<()> {
    let page = root.join(PAGE);
    // The project's settings enable strict mode and the checks for unused code.
    execute(Command::new("tsc").arg("--project").arg(&page))
        .context("the type check failed; if tsc is missing: apt-get install node-typescript")?;
    execute(Command::new("node").arg("--test").arg(page.join("test/page.test.js")))?;
    let Some(browser) = browser else { return Ok(()) };
    execute(&mut cargo(root, &["build", "--bin", "phalanx"]))?;
    for (which, name) in [
        (Browser::Steer, "steer"),
        (Browser::Story, "story"),
        (Browser::Catalog, "catalog"),
        (Browser::Sites, "sites"),
        (Browser::Questions, "questions"),
        (Browser::Sixty, "sixty"),
        (Browser::Routed, "routed"),
    ] {
        if browser != Browser::All && browser != which {
            continue;
        }
        let mut command = Command::new("node");
        command.arg(page.join("test/browser.js")).arg(target(root).join("debug/phalanx"));
        execute(command.arg(name).args(pictures))
            .context("the browser test failed; it needs root and Chromium (apt-get install chromium)")?;
    }
    Ok(())
}
