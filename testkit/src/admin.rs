//! A daemon with fixed responses, for tests of the admin API's server and clients.

use std::cell::RefCell;
use std::sync::Arc;

use phalanx_admin::*;
use phalanx_config::{DocumentFormat, ServiceDefinition, ServiceDefinitions, Validator};

/// Stands in for the daemon.
pub struct Fake {
    /// Whether the member is ready.
    pub ready: bool,
}

fn usage() -> Usage {
    let handshakes = Some(Handshakes { completed: 90, retried: 3, abandoned: 4 });
    Usage { active: 5, half_open: 2, closing: 81, handshakes, ..Usage::default() }
}

/// The result of every reload.
pub fn refused_reload() -> Reload {
    Reload {
        changed: Some(false),
        applied: false,
        file: "phalanx.toml".into(),
        at_ms: 240_000,
        trigger: ReloadTrigger::Signal,
        errors: vec!["phalanx.toml:7: member.wieght: unknown field".into()],
        warnings: Vec::new(),
        needs_restart: Vec::new(),
    }
}

/// A list with one established connection.
pub fn connections() -> Connections {
    let connection = ConnectionStatus {
        closed: false,
        protocol: "tcp".into(),
        client: ConnectionClient { address: [198, 51, 100, 7].into(), port: 1234 },
        service: ConnectionService { name: Some("web".into()), address: [192, 0, 2, 1].into(), port: 80 },
        backend: ConnectionBackend { address: [10, 0, 2, 21].into(), port: None },
        source: None,
        state: ConnectionState::Established,
        idle_ms: 65_000,
        age_ms: Some(180_000),
        owner: 1,
        backup: Some(2),
        second_backup: Some(3),
    };
    Connections { connections: vec![connection], matched: 86, coverage: Coverage::default() }
}

/// A takeover from 10.0.1.5, whose summary is the name of its state.
pub fn takeover(service: &str, state: TakeoverState) -> Takeover {
    Takeover {
        service: service.into(),
        previous: [10, 0, 1, 5].into(),
        state,
        connections: 0,
        quiet_ms: Some(1000),
        idle_timeout_ms: 900_000,
        missing: Vec::new(),
        summary: format!("{state:?}"),
    }
}

impl AdminSource for Fake {
    async fn connections(self: Arc<Self>, _: ConnectionQuery) -> Result<Connections, Refusal> {
        Ok(connections())
    }

    async fn top(self: Arc<Self>, _: TopQuery) -> Result<TopClients, Refusal> {
        let client = TopClient {
            prefix: "198.51.100.7/32".parse().unwrap(),
            established: 5,
            half_open: 1,
            closed: 37,
        };
        Ok(TopClients {
            clients: vec![client],
            connections: 86,
            approximate: false,
            coverage: Coverage::default(),
        })
    }

    async fn problems(self: Arc<Self>, _: Freshness) -> ClusterProblems {
        let CodeDefinition { name, severity, remedy, .. } = Code::MemberDown.definition();
        let problem = ClusterProblem {
            code: name.into(),
            severity,
            seen_by: vec![1, 3],
            subject: Subject::member(2),
            since_ms: 1000,
            detail: "member 2 is down".into(),
            remedy: remedy.into(),
            unreachable_site: None,
            peer: None,
        };
        ClusterProblems { problems: vec![problem], missing: Vec::new() }
    }

    async fn doctor(self: Arc<Self>, _: Freshness) -> DoctorReport {
        let finding = Finding {
            outcome: DoctorOutcome::Failed,
            seen_by: vec![1],
            subject: Subject::member(2),
            detail: "no reply".into(),
            remedy: Some("open the port".into()),
        };
        let (name, description) = ("quic".into(), "replication".into());
        let check =
            DoctorCheck { name, description, passed: 0, failed: 1, untested: 1, findings: vec![finding] };
        DoctorReport {
            outcome: DoctorOutcome::Failed,
            age_ms: 0,
            members: vec![1],
            missing: vec![2],
            checks: vec![check],
        }
    }

    async fn events(self: Arc<Self>, _: EventQuery) -> Events {
        let event = Event {
            unreachable_site: None,
            severity: None,
            at_ms: 1_766_192_728_000,
            kind: EventKind::Failover,
            level: ChangeLevel::Warning,
            seen_by: vec![1],
            subject: Subject::member(2),
            code: None,
            text: "member 2 failed".into(),
            summary: Some(EventSummary {
                duration_ms: Some(400),
                continued: Some(5),
                ..EventSummary::default()
            }),
        };
        Events { events: vec![event], missing: Vec::new() }
    }

    async fn overview(self: Arc<Self>, _: Freshness) -> Overview {
        let (version, uptime_ms) = ("0.9.0".to_owned(), 93_784_000);
        Overview {
            cluster: "lab".into(),
            local: 1,
            version: version.clone(),
            forwarder: "xdp".into(),
            forwarder_reason: None,
            hooks: Vec::new(),
            uptime_ms,
            health: self.health(),
            warnings: Vec::new(),
            problems: Some(ClusterProblems::default()),
            members: vec![MemberOverview {
                id: 1,
                site: String::new(),
                name: "lb1".into(),
                address: "10.0.1.11".parse().unwrap(),
                state: "active".into(),
                liveness: "alive".into(),
                weight: 100,
                version,
                uptime_ms: Some(uptime_ms),
                flow_table: Some(Occupancy { used: 86, max: 1_000 }),
                usage: Some(usage()),
            }],
            lost: vec![LostMember {
                id: 2,
                name: String::new(),
                address: None,
                site: String::new(),
                lost_ms: 5000,
            }],
            sites: Vec::new(),
            vips: vec![VipStatus {
                by_hook: false,
                awaits_hook: false,
                hooks_pending_on: Vec::new(),
                address: "192.0.2.1".parse().unwrap(),
                gateway: false,
                source_prefix: None,
                answered_by: Some(1),
                routed_by: vec![1, 3],
                advertised: true,
                reason: None,
            }],
            services: 1,
            backends: 1,
            catalog: None,
            unhealthy: vec![UnhealthyBackend {
                service: "web".into(),
                address: "10.0.2.21".parse().unwrap(),
                port: None,
                reason: Some("status 503 instead of 200".into()),
                down_since_ms: Some(1000),
                failure_expected: false,
            }],
            overrides: Vec::new(),
            blocks: Vec::new(),
            takeovers: Vec::new(),
            drops: Vec::new(),
            nat_replies: None,
            sources: Vec::new(),
            last_reload: Some(refused_reload()),
            usage: Some(usage()),
            coverage: Some(Coverage::default()),
            history: vec![Rates::default()],
            peerings: Vec::new(),
            withdrawals: Vec::new(),
            drained_sites: Vec::new(),
        }
    }

    async fn reload(self: Arc<Self>) -> Result<Reload, Refusal> {
        Ok(refused_reload())
    }

    async fn members(self: Arc<Self>) -> Members {
        Members {
            cluster: "lab".into(),
            local: 1,
            view_digest: "00000000000000ff".into(),
            pending_view: None,
            warnings: Vec::new(),
            members: vec![MemberStatus {
                id: 1,
                name: "lb1".into(),
                address: "10.0.1.11".parse().unwrap(),
                site: "a".into(),
                weight: 100,
                state: "active".into(),
                liveness: "alive".into(),
                boot: u64::MAX,
                generation: 3,
                cache: false,
                version: "0.9.0".into(),
                admin_address: None,
                view_digest: "00000000000000ff".into(),
                waits: None,
                pending_weight: None,
                ready: false,
                flows: 7,
                unprotected_flows: 2,
                rows_owned: 65_536,
                rows_backed_up: 0,
                answers_for: vec!["192.0.2.1".parse().unwrap()],
                overridden: None,
            }],
            lost: vec![LostMember {
                id: 2,
                name: String::new(),
                address: None,
                site: String::new(),
                lost_ms: 5000,
            }],
            sites: vec![],
        }
    }

    async fn services(self: Arc<Self>, freshness: Freshness) -> Services {
        let warnings = vec!["member 2 did not report its counts".to_owned()];
        Services {
            catalog: Some(CatalogStatus { etag: "c1".into(), ..CatalogStatus::default() }),
            vips: vec![VipStatus {
                by_hook: false,
                awaits_hook: false,
                hooks_pending_on: Vec::new(),
                address: "192.0.2.1".parse().unwrap(),
                gateway: false,
                source_prefix: None,
                answered_by: Some(1),
                routed_by: vec![2],
                advertised: false,
                reason: Some("not ready".into()),
            }],
            coverage: (freshness == Freshness::Current).then(|| Coverage { warnings, ..Coverage::default() }),
            services: vec![ServiceStatus {
                active_members: None,
                site: None,
                common_name: None,
                name: "web".into(),
                source: ServiceSource::File,
                address: "192.0.2.1".parse().unwrap(),
                port: 80,
                protocol: "tcp".into(),
                method: "ipip".into(),
                last_port: None,
                gateway: None,
                source_prefix: None,
                affinity_prefix: None,
                affinity_timeout_ms: None,
                least_connections: false,
                allowed_sources: Vec::new(),
                denied_sources: Vec::new(),
                stateless: false,
                takeover: None,
                fail_open: true,
                refuses: false,
                uses_spares: false,
                announcement: Some(Announcement { announced: false, reason: Some("not ready".into()) }),
                answered_by: Some(1),
                traffic: None,
                usage: Some(usage()),
                usage_complete: false,
                may_be_empty: false,
                backends: vec![BackendStatus {
                    site: None,
                    member: None,
                    priority: None,
                    address: "10.0.2.21".parse().unwrap(),
                    port: None,
                    name: None,
                    weight: 100,
                    drain: false,
                    removed: false,
                    spare: false,
                    standby: false,
                    health: BackendHealth::Unhealthy,
                    awaits_check: false,
                    health_unknown: false,
                    failure_expected: false,
                    reason: Some("status 503 instead of 200".into()),
                    down_since_ms: Some(1_700_000_000_000),
                    check_ms: Some(1.5),
                    checks_passed: Some(3),
                    checks_denied: None,
                    ejected: false,
                    slow_start_percent: None,
                    pinned_clients: None,
                    flows: 7,
                    sources: None,
                    usage: Some(usage()),
                    traffic: Some(Traffic {
                        packets: 3,
                        bytes: 3000,
                        connections: 1,
                        packets_per_second: 0.6,
                        bytes_per_second: 600.5,
                        connections_per_second: 0.2,
                    }),
                    overridden: Some(Override {
                        says: "drain".into(),
                        file: Some("weight 100".into()),
                        author: "alice".into(),
                        member: 2,
                        at_ms: 1_766_192_728_000,
                        ends_in_ms: None,
                        resets_in_ms: Some(7),
                    }),
                }],
            }],
        }
    }

    fn changes(&self) -> Changes {
        let (at_ms, text) = (1_766_192_728_000, "member 2 is responding again".into());
        Changes { changes: vec![Change { number: 7, at_ms, level: ChangeLevel::Info, text }] }
    }

    async fn explain(self: Arc<Self>, flow: FlowQuery) -> Explain {
        Explain {
            source: flow.source,
            destination: flow.destination,
            protocol: flow.protocol_name().into(),
            service: None,
            ports: None,
            source_allowed: None,
            source_denial: None,
            affinity: None,
            translated_to: None,
            translated_from: None,
            previous: None,
            hash: "0123456789abcdef".into(),
            row: 0xcdef,
            site: None,
            ranking: Vec::new(),
            owner: Some(1),
            backup: None,
            second_backup: None,
            acting_owner: Some(1),
            slot: None,
            consistent_backend: None,
            recorded_backend: None,
            deviates: false,
            spares: Vec::new(),
            holders: Vec::new(),
            silent: Vec::new(),
            verdict: "passed to the kernel: it matches no service".into(),
        }
    }

    fn stalled(&self) -> Vec<&'static str> {
        if self.ready { vec![] } else { vec!["the forwarder"] }
    }

    /// Knows only `web`, whose backend is unhealthy.
    fn service_health(&self, name: &str, backends: BackendCondition) -> Option<ServiceHealth> {
        let serving = self.ready && backends == BackendCondition::Ignored;
        let reason = (!serving).then(|| "no backend is healthy".to_owned());
        (name == "web" || !self.ready).then_some(ServiceHealth { serving, reason })
    }

    fn health(&self) -> HealthResponse {
        let reasons = if self.ready { vec![] } else { vec!["the forwarder is not responding".to_owned()] };
        HealthResponse {
            ready: self.ready,
            safe_to_lose: false,
            reasons,
            replicated: false,
            awaits_acknowledgements: false,
            lacks_peering: None,
            notes: Vec::new(),
        }
    }

    async fn act(self: Arc<Self>, action: OperatorAction) -> Result<Done, Refusal> {
        match action {
            OperatorAction::Drain(Order { member: Some(1), .. }) => {
                Ok(Done { done: "member 1 is drained".into(), ..Done::default() })
            }
            OperatorAction::Drain(_)
            | OperatorAction::Undrain(_)
            | OperatorAction::Weight(_)
            | OperatorAction::Forget(_) => {
                Err(Refusal::Unknown("member", "no such member: the only member is 1".into()))
            }
            OperatorAction::Rebalance(_) => Err(Refusal::Unknown("service", "no such service".into())),
            OperatorAction::Block(order) | OperatorAction::Unblock(order) => {
                Ok(Done { done: order.prefix, ..Done::default() })
            }
            OperatorAction::Leave(LeaveOrder { force: false, .. }) => {
                Err(Refusal::forcible("this is the last member".into(), ": use --force"))
            }
            OperatorAction::Leave(order) => Ok(Done {
                done: "this member is leaving".into(),
                warnings: vec!["done".into()],
                broken: order.wait.then_some(7),
                ..Done::default()
            }),
        }
    }

    async fn metrics(self: Arc<Self>) -> Vec<Sample> {
        vec![
            Sample::new(&metrics::PACKETS, &["forward"], 10),
            Sample::new(&metrics::UNPROTECTED_FLOWS, &[], 2),
            Sample::new(&metrics::PACKETS, &["hand_off"], u64::MAX),
            Sample::new(&metrics::BACKEND_HEALTHY, &["we\"b", "10.0.2.21"], 1),
        ]
    }
}

thread_local! {
    /// The edits that reached the [`Fake`]. Each test has its own thread.
    static EDITS: RefCell<Vec<EditRequest>> = const { RefCell::new(Vec::new()) };
}

/// Returns and forgets the edits that this thread has sent to a [`Fake`].
pub fn take_edits() -> Vec<EditRequest> {
    EDITS.take()
}

/// The definition of the only applied service.
pub const WEB: &str = "[[service]]\nname = \"web\"\naddress = \"192.0.2.1\"\nport = 80\nprotocol = \"tcp\"\nmethod = \"ipip\"\n\
                   [[service.backend]]\naddress = \"10.0.2.21\"\nweight = 5\n";

/// Parses a document that must be valid.
pub fn definitions(text: &str, format: DocumentFormat) -> Vec<ServiceDefinition> {
    let services = Validator::default().services(text, format).unwrap().value;
    services.iter().map(phalanx_config::ServiceSpec::definition).collect()
}

/// Refuses edits of the services `invalid`, `stale` and `busy`, and accepts all others.
impl CatalogSource for Fake {
    async fn edit(self: Arc<Self>, request: EditRequest) -> Result<Tagged<EditResult>, EditRefusal> {
        EDITS.with_borrow_mut(|edits| edits.push(request.clone()));
        let service = match &request.edit {
            Edit::Apply { .. } | Edit::Acknowledge => "web",
            Edit::Rollback { revision } => revision,
            Edit::PutService { service, .. }
            | Edit::RemoveService { service }
            | Edit::PutBackend { service, .. }
            | Edit::RemoveBackend { service, .. } => service,
        };
        let error = FieldError {
            field: "service.port".into(),
            line: 3,
            message: "must be at least 1".into(),
            counts_omitted: Some(false),
        };
        let fields = vec![FieldChange { field: "weight".into(), old: None, new: Some("5".into()) }];
        let backends = vec![BackendChange { backend: "10.0.2.21".into(), kind: ChangeKind::Added, fields }];
        let change =
            ServiceChange { service: service.into(), kind: ChangeKind::Updated, fields: vec![], backends };
        let lagging = vec![LaggingMember { member: 2, reason: "member 2 did not reply".into() }];
        match service {
            "invalid" => Err(EditRefusal::Invalid(vec![error.clone(), error])),
            "stale" => Err(EditRefusal::Precondition("the service has changed".into())),
            "busy" => Err(EditRefusal::Other(Refusal::Conflict("the service has connections".into()))),
            _ => Ok(Tagged {
                value: EditResult {
                    dry_run: request.dry_run,
                    changed: true,
                    revision: Some("0a1b2c3d".into()),
                    changes: vec![change],
                    lagging,
                    ..EditResult::default()
                },
                etag: Some("e2".into()),
            }),
        }
    }

    async fn export(&self, sources: &[ServiceSource]) -> Result<Tagged<ServiceDefinitions>, Refusal> {
        let text = if sources.contains(&ServiceSource::Api) { WEB } else { "" };
        Ok(Tagged {
            value: ServiceDefinitions { service: definitions(text, DocumentFormat::Toml) },
            etag: Some("c1".into()),
        })
    }

    async fn history(&self, _: usize) -> Result<History, Refusal> {
        Ok(History::default())
    }

    fn definition(&self, service: &str) -> Result<Tagged<ServiceDefinition>, Refusal> {
        match service {
            "web" => Ok(Tagged {
                value: definitions(WEB, DocumentFormat::Toml).remove(0),
                etag: Some("s1".into()),
            }),
            _ => Err(Refusal::Unknown("service", "no such service".into())),
        }
    }
}
