//! The settings of `[[service.backend]]`. [`declaration`](super::declaration) explains the syntax.

use std::net::IpAddr;

use phalanx_flow::MemberId;

use crate::model::declaration::{integer, settings};
use crate::syntax::values::{self, INVALID_ADDRESS, boolean};
use crate::{DEFAULT_WEIGHT, HealthDefinition, HealthSpec, MAX_WEIGHT};

settings! {
    /// A backend, with the fields of `[[service.backend]]` in the configuration file.
    #[derive(Default)]
    pub struct BackendDefinition {
        /// The backend's own address. Together with `port`, it must be unique in the service. A request to the API may omit
        /// both if its path has them.
        ///
        /// Value: an IPv4 or IPv6 address.
        #[schema(value_type = Option<String>, example = "10.0.2.21")]
        pub address: Option<IpAddr>,
        /// `nat` and `snat` only: the port to which packets are translated. Commands name such a backend as `10.0.2.21:8080`.
        ///
        /// Default: the service's port.
        pub port: Option<u16>,
        /// The name under which the backend appears in output, and by which commands accept it. Within a service, only backends
        /// on one address may share a name.
        ///
        /// Value: a name that is not a number or an address. Default: `""`.
        pub name: Option<String> => String { default: String::new(), read: values::label },
        /// The backend's relative share of the service's flows. With 0 it gets no new flows.
        ///
        /// Default: `100`.
        pub weight: Option<u32> => u32 { default: DEFAULT_WEIGHT, read: integer(0..=MAX_WEIGHT) },
        /// If true, the backend keeps its flows and gets no new ones.
        ///
        /// Default: `false`.
        pub drain: Option<bool> => bool { default: false, read: boolean },
        /// If true, the backend gets new flows only while no regular backend is usable.
        ///
        /// Default: `false`.
        pub spare: Option<bool> => bool { default: false, read: boolean },
        /// The backend's site, for the service's `local_percent`.
        ///
        /// Value: a name. Default: `""`.
        pub site: Option<String> => String { default: String::new(), read: values::site },
        /// The health check that replaces the service's for this backend.
        pub health: Option<HealthDefinition>,
    }

    /// A `[[service.backend]]` section: one backend of a service.
    pub struct BackendSpec as backend {
        /// The backend's own address. Required, and unique within the service together with `port`.
        pub address: IpAddr = INVALID_ADDRESS,
        /// The port to which packets are translated, default the service's. It is `Some` exactly with methods nat and snat.
        pub port: Option<u16> = None,
        /// The health check that replaces the service's for this backend. It is boxed because few backends have one.
        pub health: Option<Box<HealthSpec>> = None,
        /// With `backends = "members"`, the member whose server this is.
        pub member: Option<MemberId> = None,
    }
}

impl BackendSpec {
    /// Returns a backend with the default of every other field.
    pub fn new(address: IpAddr) -> Self {
        Self { address, ..Self::blank() }.with_defaults()
    }
}
