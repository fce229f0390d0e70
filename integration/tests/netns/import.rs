//! A member serves clients with what `phalanx import` has made of a `keepalived.conf`.

use std::process::Command;

use phalanx_integration::{FLOWS, Site, answers, program, text};

mod haproxy;
mod switch_over;

#[test]
fn imported_virtual_server_serves_clients_from_its_healthy_real_servers() {
    let mut site = Site::builder(1).build();
    let real_server = |number| {
        format!(
            "real_server {} 80 {{\nTCP_CHECK {{\nconnect_timeout 3\n}}\n}}\n",
            site.backend_address(number)
        )
    };
    let keepalived = format!(
        "virtual_server {} 80 {{\ndelay_loop 1\nlb_algo rr\nlb_kind DR\nprotocol TCP\n{}{}}}\n",
        site.file.service,
        real_server(1),
        real_server(2)
    );
    let file = site.directory.path().join("keepalived.conf");
    std::fs::write(&file, keepalived).expect("write");
    let imported =
        Command::new(program()).args(["import", "--services-only"]).arg(&file).output().expect("the program");
    assert!(imported.status.success(), "{imported:?}");

    site.serve(1, 80);
    // As in keepalived, the check goes to the real server's own address.
    let second = &site.world.backends[1];
    let _checked = second.netns.listen((second.v4, 80).into(), 4096).expect("a listener");
    site.start(&text(&imported.stdout));
    site.until_health(1, 0, ["unhealthy", "healthy"]);
    assert_eq!(answers(&site.connect(80)), [Some(1); FLOWS]);
}
