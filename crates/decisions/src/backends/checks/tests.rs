use phalanx_config::{BackendSpec, Config, OnFailure};
use phalanx_testkit::config::{checked, small};

use super::*;
use crate::backends::tests::result_at;

const IN_USE: Health = Health::Unknown { in_use: true };
const NEW: Health = Health::Unknown { in_use: false };

/// Starts with a service that has no check.
fn start() -> Checks {
    let file = small("");
    let mut checks = Checks::new(file.member.address);
    checks.reload(&file.services, true);
    checks
}

/// Reloads, and returns the health of the checked backends, which must be as predicted.
fn reload(checks: &mut Checks, config: &Config) -> Vec<Health> {
    let predicted: Vec<Health> =
        checks.health_after_reload(&config.services, false).into_iter().map(|(.., health)| health).collect();
    checks.reload(&config.services, false);
    assert_eq!(checks.statuses().iter().map(BackendCheck::health).collect::<Vec<_>>(), predicted);
    predicted
}

/// Gives the first backend a result, with `rise = 2` and `fall = 2`.
fn record(checks: &Checks, outcome: CheckResult) {
    let status = Arc::clone(&checks.ordered[0]);
    Subscriber { status, thresholds: Thresholds { rise: 2, fall: 2 }, is_own_server: false }
        .record(&result_at(crate::test_epoch(), outcome));
}

#[test]
fn only_backends_that_were_in_use_stay_in_use_while_unknown() {
    let (mut checks, mut config) = (start(), checked());
    let web = &mut config.services[0];
    web.backends.push(BackendSpec { address: [10, 0, 2, 22].into(), ..web.backends[0].clone() });
    let other_port = ServiceSpec { name: "other".to_owned(), ..web.clone().with_port(81) };
    config.services.push(other_port);
    assert_eq!(reload(&mut checks, &config), [IN_USE, NEW, NEW, NEW]);
    // Without the check all four are in use, and stay so when it returns.
    let mut unchecked = config.clone();
    unchecked.services.iter_mut().for_each(|service| service.health = None);
    assert_eq!(reload(&mut checks, &unchecked), []);
    assert_eq!(reload(&mut checks, &config), [IN_USE; 4]);
}

#[test]
fn health_and_counters_follow_the_service_identity() {
    let (mut checks, mut config) = (start(), checked());
    reload(&mut checks, &config);
    record(&checks, CheckResult::Passed);
    config.services[0].name = "renamed".to_owned();
    assert_eq!(reload(&mut checks, &config), [Health::Healthy]);
    config.services[0].health.as_mut().unwrap().on_failure = OnFailure::Reset;
    assert_eq!(reload(&mut checks, &config), [Health::Healthy]);
    config.services[0].health.as_mut().unwrap().port += 1;
    assert_eq!((reload(&mut checks, &config), checks.statuses()[0].good), (vec![IN_USE], 1));
    // Negative control: the same name on another port is another service.
    config.services[0] = config.services[0].clone().with_port(config.services[0].port + 1);
    assert_eq!((reload(&mut checks, &config), checks.statuses()[0].good), (vec![NEW], 0));
}

#[test]
fn server_has_answered_only_if_it_passed_or_denied_its_latest_check() {
    use CheckResult::{Denied, Passed, Rejected, Silent};
    for (outcomes, has_answered, last_failure_was_denial) in [
        ([Passed, Passed], true, false),
        ([Silent, Passed], true, false),
        ([Denied, Passed], true, true),
        ([Passed, Denied], true, true),
        ([Passed, Rejected], false, false),
        ([Denied, Rejected], false, false),
        ([Denied, Silent], false, false),
    ] {
        let mut checks = start();
        reload(&mut checks, &checked());
        let status = Arc::clone(&checks.ordered[0]);
        let subscriber =
            Subscriber { status, thresholds: Thresholds { rise: 2, fall: 2 }, is_own_server: false };
        let latest = crate::test_epoch() + std::time::Duration::from_secs(1);
        subscriber.record(&result_at(crate::test_epoch(), outcomes[0]));
        subscriber.record(&result_at(latest, outcomes[1]));
        let check = checks.statuses().remove(0);
        assert_eq!(check.answered_at(), has_answered.then_some(latest), "{outcomes:?}");
        assert_eq!(check.last_failure_was_denial(), last_failure_was_denial, "{outcomes:?}");
    }
}

#[test]
fn service_is_undecided_until_its_checks_have_decided() {
    let (mut checks, config) = (start(), checked());
    reload(&mut checks, &config);
    let undecided = |checks: &Checks| checks.undecided_services().eq([config.services[0].key()]);
    assert!(undecided(&checks), "before the first result");
    for (result, expected) in [
        (CheckResult::Passed, false),
        (CheckResult::Silent, true),
        (CheckResult::Silent, false),
        (CheckResult::Passed, true),
        (CheckResult::Passed, false),
    ] {
        record(&checks, result);
        assert_eq!(undecided(&checks), expected, "{result:?}");
    }
}
