//! The negative control of the check that no segment carries the bytes of another client.

use std::io::Read as _;

use phalanx_integration::clients::{MESSAGE_BYTES, WireCheck, connect, listen_as};
use phalanx_integration::{SOON, until};

use super::recipes::{Recipe, Site};

#[test]
fn check_notices_only_the_message_for_another_client() {
    let site = Site::start(Recipe::Pair);
    let client = &site.network.client;
    let wire = WireCheck::start(client);
    let [own, other] =
        [(); 2].map(|()| client.enter(|| connect(site.recipe.vip(), SOON)).unwrap().unwrap().0);
    let port = own.local_addr().unwrap().port();
    listen_as(&own, port).unwrap();
    (&own).read_exact(&mut [0; 4 * MESSAGE_BYTES]).unwrap();
    assert_eq!(wire.foreign_segments(), 0);
    listen_as(&other, port).unwrap();
    until("the check counts", || wire.foreign_segments() > 0);
}
