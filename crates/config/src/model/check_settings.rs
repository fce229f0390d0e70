//! The settings of `[service.health]`. [`declaration`](super::declaration) explains the syntax.

use std::time::Duration;

use crate::model::declaration::{duration, integer, settings};
use crate::model::service_spec::defaults;
use crate::syntax::keywords::keyword;
use crate::syntax::values::{MINUTE, MS};
use crate::{
    CheckOrigins, CheckProtocol, CheckTarget, HealthKind, HttpMethod, OnFailure, OnRecovery, RecordType,
    ReplyLength, StatusList,
};

settings! {
    /// A health check, with the fields of `[service.health]` in the configuration file.
    #[derive(Default, Eq, Hash)]
    pub struct HealthDefinition {
        /// `tcp` passes if the connection is accepted, and the expected reply arrives if there is one. `udp` sends a datagram
        /// and fails on an ICMP error; silence passes unless a reply is expected. `http` passes if a request returns the expected
        /// response. `https` sends the request over TLS 1.2 or 1.3, with a full handshake each time, and does not verify the
        /// certificate. `grpc` passes if the standard health service reports SERVING, `dns` if a query gets NOERROR,
        /// `mysql` if `user` can log in without a password, `postgres` if the server asks `user` for credentials or admits it,
        /// and `script` if `command` exits with status 0.
        #[schema(required = true)]
        pub kind: CheckProtocol,
        /// The address to check: the VIP on the backend, or the backend's own address. With `backend`, a script gets no VIP
        /// and no port, and runs once for all services that have the same check.
        ///
        /// Default: `"vip"`; with `nat` and `snat`, only `"backend"`.
        pub target: Option<CheckTarget>,
        /// The port to check. Required for a service with several ports, unless `kind` is `script`. Also required if the
        /// check uses TCP and the service UDP, or the reverse.
        ///
        /// Default: the service's port; with `nat` and `snat`, the backend's.
        pub port: Option<u16>,
        /// HTTP and HTTPS only: the request's method.
        ///
        /// Default: `"GET"`.
        pub method: Option<HttpMethod>,
        /// HTTP and HTTPS only: what to request.
        ///
        /// Value: a path and query. Default: `"/"`.
        pub path: Option<String>,
        /// HTTP, HTTPS and gRPC only: the `Host` header or `:authority`, and the TLS server name (SNI).
        ///
        /// Value: a host name. Default: the checked address.
        pub host: Option<String>,
        /// HTTP and HTTPS only: the accepted statuses.
        ///
        /// Value: 100 to 599, a range such as `"200-299"`, or a list of these. Default: `200`.
        pub expect_status: Option<StatusList>,
        /// HTTP and HTTPS only: a text that the first MiB of the body must contain.
        ///
        /// Value: a text of up to 1,024 bytes. Default: none.
        pub expect_body: Option<String>,
        /// HTTP and HTTPS only: the MD5 digest of the body, which may have up to 1 MiB.
        ///
        /// Value: 32 hexadecimal digits. Default: none.
        pub expect_md5: Option<String>,
        /// TCP and UDP only: the text to send. A TCP check sends it as soon as it is connected, and must expect a reply.
        ///
        /// Value: a text of up to 1,024 bytes. Default: none.
        pub send: Option<String>,
        /// TCP and UDP only: the bytes to send, in place of `send`.
        ///
        /// Value: up to 1,024 pairs of hexadecimal digits, such as `"00 01 ff"`. Default: none.
        pub send_hex: Option<String>,
        /// TCP and UDP only: a file of up to 1,024 bytes that is sent in place of `send`, so that the catalog holds no password.
        /// The member reads it at each start and reload, and shows neither the request nor the reply. Only the configuration file
        /// may have this field; the API exports it, but refuses it.
        ///
        /// Value: a path. Default: none.
        pub send_file: Option<String>,
        /// TCP and UDP only: a text that the reply must contain. A TCP check reads up to 64 KiB.
        ///
        /// Value: a text of up to 1,024 bytes. Default: none.
        pub expect: Option<String>,
        /// TCP and UDP only: the bytes with which the reply must begin. An `x` stands for any digit.
        ///
        /// Value: up to 1,024 pairs of hexadecimal digits, such as `"00 xx ff"`. Default: none.
        pub expect_hex: Option<String>,
        /// UDP only: the length of the reply, in bytes.
        ///
        /// Value: 0 to 65535, or a range such as `"20-512"`. Default: any length.
        pub expect_length: Option<ReplyLength>,
        /// TCP and UDP only: if true, the server must reply, with any content. `expect`, `expect_hex` and `expect_length`
        /// imply it.
        ///
        /// Default: `false`.
        pub expect_reply: Option<bool>,
        /// gRPC only: the service whose status is requested. The empty name stands for the whole server.
        ///
        /// Value: a text of up to 1,024 bytes. Default: `""`.
        pub grpc_service: Option<String>,
        /// gRPC and PostgreSQL only: if true, the check uses TLS, as `https` does.
        ///
        /// Default: `false`.
        pub tls: Option<bool>,
        /// DNS only: the name to query.
        ///
        /// Value: a domain name. Default: `"."`.
        pub query_name: Option<String>,
        /// DNS only: the record type to query.
        ///
        /// Default: `"SOA"`.
        pub query_type: Option<RecordType>,
        /// Required for scripts: the program's absolute path and its arguments. Only the configuration file may have a
        /// script check; the API exports it, but refuses it.
        ///
        /// Value: a list of strings. Default: none.
        pub command: Option<Vec<String>>,
        /// PostgreSQL only: the database that the check names. With `""` it names none, and passes as soon as the server admits
        /// `user`, even if the role or a database of its name does not exist.
        ///
        /// Value: a name, or `""`. Default: `"postgres"`.
        pub database: Option<String>,
        /// For scripts: the user as whom the program runs. That needs the drop-in `script-users.conf` for the systemd unit.
        /// Required for MySQL: an account without a password. For PostgreSQL: the role that the check names.
        ///
        /// Value: a name, or for scripts a number. Default: `"postgres"` for PostgreSQL; for scripts, the daemon's user.
        pub user: Option<String>,
        /// With a script's `user`: the primary group.
        ///
        /// Value: a name or a number. Default: the user's group.
        pub group: Option<String>,
        /// The time between checks of a backend, with 10 % jitter.
        ///
        /// Default: `"1s"`.
        pub interval: Option<String> => Duration {
            default: defaults::CHECK_INTERVAL,
            read: duration(100 * MS..=10 * MINUTE),
        },
        /// The time between checks after a result that differs from the backend's state.
        ///
        /// Default: the value of `interval`.
        pub retry_interval: Option<String> => Duration {
            default: check.interval,
            read: duration(100 * MS..=10 * MINUTE),
        },
        /// The time limit of a check.
        ///
        /// Default: `"1s"`, or `interval` if that is shorter; for the listed backends of a service with
        /// [one writer](failed-backends.md#one-writer), `"8s"` unless the check uses UDP.
        pub timeout: Option<String> => Duration {
            default: defaults::check_timeout(check.interval),
            read: duration(10 * MS..=MINUTE),
        },
        /// Only for checks over TCP: the time limit for establishing the connection. It is part of `timeout`, and must not
        /// exceed it. A short limit detects a dead machine early, while a busy server has all of `timeout` to reply.
        ///
        /// Default: the value of `timeout`; for the listed backends of a service with one writer, at most `"3s"`.
        pub connect_timeout: Option<String> => Duration {
            default: check.timeout,
            read: duration(10 * MS..=MINUTE),
        },
        /// Consecutive successes that make a backend healthy again.
        ///
        /// Default: `2`.
        pub rise: Option<u32> => u32 { default: defaults::RISE, read: integer(1..=100) },
        /// Consecutive failures that make a backend unhealthy. Until its first success after the daemon starts, one
        /// explicit failure (a wrong response or a refused connection) is enough.
        ///
        /// Default: `3`.
        pub fall: Option<u32> => u32 { default: defaults::FALL, read: integer(1..=100) },
        /// What happens to an unhealthy backend's TCP connections. `keep` forwards them in case it recovers. `reset`
        /// sends the client and the server a RST, if the other members agree. Unless `all_down` is `refuse`, another
        /// backend must be healthy. UDP flows always move to another backend.
        ///
        /// Default: `"keep"`.
        pub on_failure: Option<OnFailure> => OnFailure { default: OnFailure::Keep, read: keyword },
        /// What happens when a backend that failed passes its checks again. With `auto` it takes new connections. With
        /// `manual` it stays drained until `phalanx undrain`. With `stay` it stays drained for as long as another backend is
        /// usable.
        ///
        /// Default: `"auto"`.
        pub on_recovery: Option<OnRecovery> => OnRecovery { default: OnRecovery::Auto, read: keyword },
    }

    /// `[service.health]` or `[service.backend.health]`: a check that every member runs.
    pub struct HealthSpec as check {
        /// The kind of health check and its success criterion.
        pub kind: HealthKind = HealthKind::Tcp,
        /// The address that is checked: default the VIP, and the backend's with method nat. For scripts the default is always the VIP.
        pub target: CheckTarget = CheckTarget::Vip,
        /// The port that is checked: 1 to 65535, default the service's. Required if the protocol is not the service's,
        /// and for a service with several ports. With method nat the default is 0, which stands for each backend's port:
        /// see [`Self::port_of`].
        pub port: u16 = 0,
        /// Which time limits have the default for one writer.
        pub origins: CheckOrigins = CheckOrigins::default(),
    }
}

impl HealthSpec {
    /// Returns a check with the default of every other field.
    pub fn new(kind: HealthKind, target: CheckTarget, port: u16) -> Self {
        Self { kind, target, port, ..Self::blank() }.with_defaults()
    }
}
