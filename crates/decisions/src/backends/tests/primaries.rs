use phalanx_config::DatabaseRole;

use super::member::Member;
use super::*;
use crate::backends::{FailoverProblem, Output};

fn database(is_single: bool) -> Member {
    Member::start("rr", |service| {
        service.role = Some(DatabaseRole::Primary);
        service.single_primary = is_single;
        service.health.as_mut().unwrap().on_recovery = OnRecovery::Auto;
    })
}

#[test]
fn single_primary_uses_a_backend_only_while_no_other_may_be_the_primary() {
    for (case, results, of_single, of_primary_only) in [
        ("a second primary", ".x .. .. .. .x .x .x", "00ww000", "00****0"),
        ("a switchover", ".x .. x. x. x.", "00111", "00**1"),
        ("the old primary is silent", ".x .. -. -. -.", "00ww1", "00**1"),
        ("a starting member has one result", "._ .x", "w0", "00"),
        ("the primary fails one check", ".x xx .x", "000", "000"),
    ] {
        assert_eq!(
            [true, false].map(|is_single| database(is_single).run(results)),
            [of_single, of_primary_only],
            "{case}"
        );
    }
}

#[test]
fn two_primaries_are_reported_after_five_seconds_if_both_pass_or_clients_wait() {
    for (results, is_single, is_reported) in [
        (".x .. .. .. .. .. .. ..", false, true),
        (".x .. .. .. .. .. .. ..", true, true),
        (".x .. .. .. .. .. ..", false, false),
        (".x .. .. .. .. .. .. x.", false, false),
        (".x .. .. .. .. .. .. x.", true, false),
        // The old primary hangs.
        (".x _. _. _. _. _. _. _.", false, false),
        (".x _. _. _. _. _. _. _.", true, true),
    ] {
        let mut member = database(is_single);
        member.run(results);
        let several = FailoverProblem::SeveralPrimaries {
            service: member.service.key(),
            backends: vec![backend(0), backend(1)],
            clients_wait: is_single,
        };
        assert_eq!(
            member.verdicts.problems(member.now),
            Vec::from_iter(is_reported.then_some(several)),
            "{results} {is_single}"
        );
    }
}

#[test]
fn paused_member_uses_a_role_only_after_a_new_check_whose_first_reply_decides() {
    for (pause, in_use) in [(3, "ww1"), (2, "000")] {
        let mut member = database(false);
        member.run(".x");
        member.with(|verdicts, context| verdicts.handle_pause(context, SECOND * pause));
        assert_eq!(member.outputs.contains(&Output::RestartChecks), pause == 3);
        assert_eq!(member.run("__ x_ _."), in_use, "{pause} s");
    }
}
