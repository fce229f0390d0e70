//! The defaults for one writer, which the previous release lacks.

use std::path::Path;

use phalanx_integration::{Site, program, until};

use super::previous;

/// No backend listens on this port, so no server is the primary.
const ROLE: &str = "primary_only = true\nhealth = { kind = \"tcp\", port = 81, interval = \"200ms\" }";

fn restart(site: &mut Site, id: u32, program: &Path) {
    site.member_mut(id).leave().expect("SIGTERM");
    until("the daemon has exited", || site.has_left(id));
    site.member_mut(id).set_program(program);
    site.spawn(id);
    site.until_settled();
}

/// Waits until the service at `index` refuses clients on all members, or else fails open on all.
fn until_all(site: &Site, index: usize, refuses: bool) {
    until(&format!("service {index} refuses on all members: {refuses}"), || {
        site.ids().all(|id| {
            let service = &site.ask(id, "/v1/services")["services"][index];
            service["refuses"] == refuses && service["fail_open"] != refuses
        })
    });
}

#[test]
fn members_act_alike_and_an_applied_database_keeps_its_defaults_on_the_way_back() {
    let mut site = Site::builder(2).build();
    site.start(&site.service("of-file", 5432, ROLE));
    let path = site.directory.path().join("services.toml");
    std::fs::write(&path, site.service("applied", 5433, ROLE)).expect("write");
    site.run_ok(1, &["apply", &path.display().to_string()]);
    until_all(&site, 0, true);

    for (id, program, file_refuses) in
        [(2, previous(), false), (1, previous(), false), (1, program(), false), (2, program(), true)]
    {
        restart(&mut site, id, &program);
        until_all(&site, 0, file_refuses);
        until_all(&site, 1, true);
    }
}
