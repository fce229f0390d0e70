//! Compares an incremental change among 1,000 members with a full rebuild: `cargo xtask bench ranking`.
//!
//! The limit is 10 ms for a change.

use std::hint::black_box;
use std::net::IpAddr;
use std::time::Duration;

use criterion::{BatchSize, Criterion, criterion_group, criterion_main};
use phalanx_flow::{
    FlowKey, FlowSeed, MemberId, MemberSlot, RankedMember, RowTable, Scoring, SiteRule, flow_hash,
};

const COUNT: u32 = 1000;
const ROWS: usize = 65_536;
const KEY: [u64; 2] = [1, 2];

fn members(weight: fn(u32) -> u32) -> Vec<RankedMember> {
    (1..=COUNT).map(|n| RankedMember { id: MemberId(n), weight: weight(n), site: n % 3 }).collect()
}

fn member_table(members: &[RankedMember], rule: SiteRule) -> RowTable {
    RowTable::new(Scoring::Rendezvous { key: KEY }, ROWS, rule, members).expect("the members differ")
}

/// A name, and a function that returns the weight of entry `n`.
type Weights = (&'static str, fn(u32) -> u32);
/// A benchmark case: a name, and a function that changes the ranking table.
type Change<'a, T> = (&'static str, &'a dyn Fn(&mut T));

const WEIGHTS: [Weights; 2] = [("equal", |_| 1), ("distinct", |n| n)];

fn row_table(criterion: &mut Criterion) {
    for (weights, weight) in WEIGHTS {
        for (rule_name, rule) in [("any", SiteRule::Any), ("other", SiteRule::Other)] {
            let mut group =
                criterion.benchmark_group(format!("1000 members, {weights} weights, site {rule_name}"));
            let list = members(weight);
            let table = member_table(&list, rule);
            let newcomer = RankedMember { id: MemberId(5000), weight: weight(500), site: 1 };
            let changes: [Change<'_, RowTable>; 5] = [
                ("add", &|table| table.add(newcomer).expect("the id is free")),
                ("remove", &|table| table.remove(MemberId(500)).expect("the id is there")),
                ("double weight", &|table| {
                    table.reweight(MemberId(500), 2 * weight(500)).expect("the id is there")
                }),
                ("raise weight to more than all others'", &|table| {
                    table.reweight(MemberId(500), 1 << 20).expect("the id is there")
                }),
                ("drain", &|table| table.reweight(MemberId(500), 0).expect("the id is there")),
            ];
            for (name, change) in changes {
                group.bench_function(name, |bencher| {
                    bencher.iter_batched_ref(|| table.clone(), change, BatchSize::PerIteration);
                });
            }
            group.bench_function("to_rows", |bencher| {
                bencher.iter(|| table.to_rows(|id| MemberSlot(id.0 as u16)));
            });
            let mut changed = table.clone();
            changed.add(newcomer).expect("the id is free");
            group.bench_function("changed_rows", |bencher| {
                bencher.iter(|| table.changed_rows(&changed).count())
            });
            if rule == SiteRule::Any {
                group.bench_function("rebuild", |bencher| bencher.iter(|| member_table(&list, rule)));
            }
        }
    }
}

fn hash(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("flow_hash");
    for (name, client, service) in [("IPv4", "10.0.0.1", "192.0.2.1"), ("IPv6", "2001:db8::1", "2001:db8::2")]
    {
        let ip = |text: &str| text.parse::<IpAddr>().expect("an address");
        let key = FlowKey::new(6, (ip(client), 40_000), (ip(service), 443)).expect("one family");
        group.bench_function(name, |bencher| {
            bencher.iter(|| flow_hash(black_box(FlowSeed(KEY)), black_box(&key)));
        });
    }
}

criterion_group! {
    name = benches;
    config = Criterion::default()
        .sample_size(10)
        .warm_up_time(Duration::from_millis(200))
        .measurement_time(Duration::from_millis(1000))
        .without_plots();
    targets = row_table, hash
}
criterion_main!(benches);
