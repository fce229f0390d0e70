use phalanx_config::{Config, ServiceSpec};
use phalanx_decisions::backends::{BackendCheck, Checks, Health};
use phalanx_flow::BackendId;
use phalanx_testkit::config::{checked, small};

use super::*;
use crate::network::source;

const IN_USE: Health = Health::Unknown { in_use: true };
const NEW: Health = Health::Unknown { in_use: false };

struct Nowhere;
impl ProbeSender for Nowhere {
    fn send_probe(&self, _: BackendId, _: &[u8]) -> Result<(), phalanx_forwarder::SendError> {
        panic!("no probe should be sent");
    }

    fn is_host_silent(&self, _: BackendId) -> bool {
        false
    }
}

/// Starts a driver without checks. The tests never yield to the runtime, so no check runs.
fn start() -> (HealthDriver, Checks) {
    let file = small("");
    let address = file.member.address;
    let mut driver =
        HealthDriver::new(address, Arc::new(Nowhere), mpsc::unbounded_channel().0, &Problems::default());
    let mut checks = Checks::new(address);
    driver.run(checks.reload(&file.services, true)).unwrap();
    (driver, checks)
}

/// Reloads, and returns the health of the checked backends.
fn reload((driver, checks): &mut (HealthDriver, Checks), config: &Config) -> Vec<Health> {
    // With a thread in place, `prepare` opens no packet socket, which would need privileges.
    driver.thread.get_or_insert_with(CheckThread::current);
    driver.run(checks.reload(&config.services, false)).unwrap();
    checks.statuses().iter().map(BackendCheck::health).collect()
}

#[tokio::test]
async fn driver_without_checks_opens_no_socket() {
    let (driver, checks) = start();
    assert!(driver.thread.is_none());
    assert_eq!(checks.statuses(), []);
}

#[tokio::test]
async fn shared_check_keeps_running_while_any_service_uses_it() {
    let (mut driver, mut config) = (start(), checked());
    let tasks = |(driver, _): &(HealthDriver, Checks)| {
        driver.running.values().map(|check| check.task.id()).collect::<Vec<_>>()
    };
    reload(&mut driver, &config);
    let first = tasks(&driver);
    config
        .services
        .push(ServiceSpec { name: "other".to_owned(), ..config.services[0].clone().with_port(81) });
    assert_eq!((reload(&mut driver, &config), tasks(&driver)), (vec![IN_USE, NEW], first.clone()));
    config.services.remove(0);
    assert_eq!((reload(&mut driver, &config), tasks(&driver)), (vec![NEW], first.clone()));
    // Negative control: a check of another VIP is another check.
    config.services[0].address = [192, 0, 2, 2].into();
    reload(&mut driver, &config);
    assert!(tasks(&driver).len() == 1 && tasks(&driver) != first);
}

#[test]
fn check_source_is_member_address_when_families_match() {
    let backend = BackendId::new([127, 0, 0, 1].into(), phalanx_flow::Method::IpIp, 0);
    let service = "192.0.2.1:80".parse().unwrap();
    let member = "10.0.1.11".parse().unwrap();
    assert_eq!(source(member, service, backend).unwrap(), member);
    assert_eq!(source("fd00::11".parse().unwrap(), service, backend).unwrap(), backend.ip());
}
