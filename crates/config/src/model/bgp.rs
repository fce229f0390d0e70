//! The settings of the BGP speaker.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::show;
use crate::{Config, LabelRequirement, Labels};

/// `[bgp]`: advertises the VIPs to routers. Its presence switches the speaker on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BgpConfig {
    /// The members' AS number.
    pub asn: u32,
    /// The BGP identifier, which must differ between members.
    ///
    /// Value: an IPv4 address. Default: the member's IPv4 address, or else a number that follows from its id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub router_id: Option<Ipv4Addr>,
    /// If true, the member installs the default route that its peers advertise, with metric 80, through all routers that
    /// are on its links and usable. It replaces no other route, and one with a lower metric wins.
    ///
    /// Default: `false`.
    pub install_default_route: bool,
    /// If true, the member also advertises `member.address`, from its start until it exits.
    ///
    /// Default: `false`.
    pub advertise_address: bool,
    /// Not a setting: the attributes of all routes.
    #[serde(flatten)]
    pub attributes: RouteAttributes,
    /// The routers.
    #[doc(alias = "peer")]
    #[serde(rename = "peer")]
    pub peers: Vec<BgpPeer>,
}

/// `[[bgp.peer]]`: a router to which members connect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BgpPeer {
    /// The router, which may be several hops away. An IPv4 session carries IPv4 VIPs. An IPv6 session carries IPv6 VIPs,
    /// and IPv4 VIPs too if the router accepts extended next hops (RFC 8950).
    ///
    /// Value: an IPv4 or IPv6 address, or `"gateway"` or `"gateway6"` for each router of the host's IPv4 or IPv6
    /// default route. Default: none, if the peer has `interface`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<PeerAddress>,
    /// Instead of `address`: the point-to-point link to the router. If it has an IPv4 /31 or /30, the router has the other
    /// address. Otherwise both sides find each other's link-local address by router advertisements (BGP unnumbered).
    ///
    /// Value: an interface's name. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// The router's AS number. If it is the members' too, the session is internal (iBGP).
    ///
    /// Value: a number, or `"external"` for any but the members' own.
    pub asn: PeerAsn,
    /// The members' AS number towards this router.
    ///
    /// Default: the value of `bgp.asn`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_asn: Option<u32>,
    /// The router's TCP port.
    ///
    /// Default: `179`.
    pub port: u16,
    /// The member's address in the session, which is also the next hop of its routes.
    ///
    /// Value: an address of this host. Default: the source address of the host's route to the router.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<IpAddr>,
    /// The file with the session's TCP MD5 password (RFC 2385): one line of up to 80 bytes. A reload reads it again.
    ///
    /// Value: a path, relative to the configuration file. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password_file: Option<PathBuf>,
    /// Not a setting: the contents of the password file. Members at other sites do not read it.
    #[serde(skip)]
    pub password: Option<Password>,
    /// The most hops that the router may be away. Packets with a lower TTL than that allows are dropped (RFC 5082), so the
    /// router must send with a TTL of 255.
    ///
    /// Default: none, which accepts any TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_security: Option<u8>,
    /// The members' role towards an external router (RFC 9234). A router that has a role too must have the matching one.
    ///
    /// Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<BgpRole>,
    /// The silence after which either side ends the session. The shorter of the two sides' values applies, and
    /// keepalives are sent three times as often.
    ///
    /// Default: `"30s"`.
    #[serde(serialize_with = "show::duration")]
    pub hold_time: Duration,
    /// If true, BFD watches the path. The router must have BFD on too. It is multihop BFD (RFC 5883) if the router is not on
    /// the member's link, or if the router uses that.
    ///
    /// Default: `false`.
    pub bfd: bool,
    /// The interval between BFD packets. The longer of the two sides' values applies.
    ///
    /// Default: `"200ms"`.
    #[serde(serialize_with = "show::duration")]
    pub bfd_interval: Duration,
    /// The number of missed BFD packets after which the router withdraws the member's routes.
    ///
    /// Default: `3`.
    pub bfd_multiplier: u8,
    /// Only members at these sites connect to the router.
    ///
    /// Value: a list of names. Default: all sites.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<String>,
    /// Only members whose Kubernetes Node meets all these requirements connect to the router.
    ///
    /// Value: a list of `"KEY=VALUE"`, `"KEY!=VALUE"`, `"KEY"` or `"!KEY"`. Default: all members.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "show::texts")]
    pub node_selector: Vec<LabelRequirement>,
    /// Not a setting: the attributes of the routes that this router gets.
    #[serde(flatten)]
    pub attributes: RouteAttributes,
}

impl BgpPeer {
    /// Returns true if a member at `site`, whose Node has these labels, connects to the router.
    pub fn applies_to(&self, site: &str, labels: &Labels) -> bool {
        Self::serves(&self.sites, site)
            && self.node_selector.iter().all(|requirement| requirement.matches(labels))
    }

    /// Names the peer as the file does.
    pub fn name(&self) -> String {
        self.address.map(|address| address.to_string()).or_else(|| self.interface.clone()).unwrap_or_default()
    }

    /// Returns true if both entries mean the same router.
    pub(crate) fn is_same_router(&self, other: &Self) -> bool {
        (self.address, &self.interface, self.port) == (other.address, &other.interface, other.port)
    }

    /// Returns true if members at `site` may connect to the router.
    pub(crate) fn serves(sites: &[String], site: &str) -> bool {
        sites.is_empty() || sites.iter().any(|name| name == site)
    }
}

/// The values of `bgp.peer.address`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PeerAddress {
    /// The routers of the IPv4 default route.
    Gateway,
    /// The routers of the IPv6 default route.
    Gateway6,
    /// The given address.
    #[serde(untagged)]
    Fixed(IpAddr),
}

impl fmt::Display for PeerAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(address) => address.fmt(formatter),
            Self::Gateway => formatter.write_str("gateway"),
            Self::Gateway6 => formatter.write_str("gateway6"),
        }
    }
}

/// The values of `bgp.peer.asn`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerAsn {
    /// Any number but the members' own.
    External,
    /// The given number.
    #[serde(untagged)]
    Number(u32),
}

impl PeerAsn {
    /// Returns the number, if the file gives one.
    pub const fn number(self) -> Option<u32> {
        match self {
            Self::External => None,
            Self::Number(asn) => Some(asn),
        }
    }
}

/// The values of `bgp.peer.role`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BgpRole {
    /// The router is a provider.
    Customer,
    /// The router is a lateral peer.
    Peer,
    /// The router is a route server.
    RsClient,
}

impl BgpConfig {
    /// Returns true if the sessions with `peer` are iBGP.
    pub fn is_internal(&self, peer: &BgpPeer) -> bool {
        peer.asn == PeerAsn::Number(peer.local_asn.unwrap_or(self.asn))
    }

    /// Returns true if the two differ at most in their routes' attributes.
    pub(crate) fn has_same_sessions(&self, other: &Self) -> bool {
        let sessions = |config: &Self| {
            let peers = config
                .peers
                .iter()
                .map(|peer| BgpPeer { attributes: RouteAttributes::default(), ..peer.clone() });
            Self { attributes: RouteAttributes::default(), peers: peers.collect(), ..*config }
        };
        sessions(self) == sessions(other)
    }

    /// Returns the attribute that no peer would get if all routes had `attributes`, and why.
    pub(crate) fn unused_attribute(
        &self,
        attributes: &RouteAttributes,
        peers: &[BgpPeer],
    ) -> Option<(&'static str, &'static str)> {
        let are_all =
            |internal| !peers.is_empty() && peers.iter().all(|peer| self.is_internal(peer) == internal);
        if attributes.prepend.is_some_and(|count| count > 0) && are_all(true) {
            Some(("prepend", "has no effect, because iBGP does not carry it: use local_pref or med"))
        } else if attributes.local_pref.is_some() && are_all(false) {
            Some(("local_pref", "has no effect, because eBGP does not carry it: use prepend or med"))
        } else {
            None
        }
    }
}

/// A TCP MD5 password, which no output shows.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(pub Vec<u8>);

impl fmt::Debug for Password {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Password(..)")
    }
}

/// The BGP attributes of the routes to VIPs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RouteAttributes {
    /// Standard and large communities. A route has those of `[bgp]`, the peer, the pool and the services together, up
    /// to 100 of each kind.
    ///
    /// Value: a list of `"65000:1"`, `"65000:1:2"`, `"no-export"` or `"no-advertise"`. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub communities: Vec<Community>,
    /// The local preference, which only iBGP carries. A service's value replaces the pool's, that the peer's, and that
    /// the one in `[bgp]`.
    ///
    /// Default: none, for which iBGP peers get 100.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_pref: Option<u32>,
    /// The multi-exit discriminator. Values replace each other as those of `local_pref` do.
    ///
    /// Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub med: Option<u32>,
    /// The number of extra copies of the members' AS number in the path, which only eBGP carries. The values of `[bgp]`,
    /// the peer, the pool and the service add up.
    ///
    /// Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prepend: Option<u8>,
}

impl RouteAttributes {
    /// Returns true if no attribute is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Combines these attributes with more specific ones.
    #[must_use]
    pub fn refined_by(&self, specific: &Self) -> Self {
        Self {
            communities: [&self.communities[..], &specific.communities].concat(),
            local_pref: specific.local_pref.or(self.local_pref),
            med: specific.med.or(self.med),
            prepend: self.prepend.into_iter().chain(specific.prepend).reduce(u8::saturating_add),
        }
    }

    /// Adds the attributes of another service on the same VIP. The highest of each number applies.
    pub fn merge(&mut self, sibling: &Self) {
        self.communities.extend(&sibling.communities);
        self.local_pref = self.local_pref.max(sibling.local_pref);
        self.med = self.med.max(sibling.med);
        self.prepend = self.prepend.max(sibling.prepend);
    }
}

/// A BGP community.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum Community {
    /// RFC 1997.
    Standard(u16, u16),
    /// RFC 8092.
    Large([u32; 3]),
}

impl TryFrom<String> for Community {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let numbers: Option<Vec<u32>> = text.split(':').map(|number| number.parse().ok()).collect();
        let community = match (text.as_str(), numbers.as_deref()) {
            ("no-export", _) => Some(Self::Standard(0xffff, 0xff01)),
            ("no-advertise", _) => Some(Self::Standard(0xffff, 0xff02)),
            (_, Some(&[high, low])) => u16::try_from(high)
                .ok()
                .zip(u16::try_from(low).ok())
                .map(|(high, low)| Self::Standard(high, low)),
            (_, Some(&[asn, first, second])) => Some(Self::Large([asn, first, second])),
            _ => None,
        };
        community.ok_or_else(|| {
            format!(
                "expected a community as \"65000:1\" with numbers up to 65535, a large one as \"65000:1:2\", \"no-export\" \
                 or \"no-advertise\", not \"{}\"",
                crate::shown(&text)
            )
        })
    }
}

impl From<Community> for String {
    fn from(community: Community) -> Self {
        match community {
            Community::Standard(high, low) => format!("{high}:{low}"),
            Community::Large([asn, first, second]) => format!("{asn}:{first}:{second}"),
        }
    }
}

impl Config {
    /// Returns true if the member advertises VIPs to routers, by BGP or through a routing daemon.
    pub const fn advertises_routes(&self) -> bool {
        self.bgp.is_some() || self.member.route_table.is_some()
    }

    /// Returns the routers to which this member connects if its Node has these labels. Of several entries for one
    /// address and port, the first applies.
    pub fn bgp_peers(&self, labels: &Labels) -> Vec<&BgpPeer> {
        let mut selected: Vec<&BgpPeer> = Vec::new();
        for peer in self.bgp.iter().flat_map(|bgp| &bgp.peers) {
            if peer.applies_to(&self.member.site, labels)
                && selected.iter().all(|first| !first.is_same_router(peer))
            {
                selected.push(peer);
            }
        }
        selected
    }

    /// Returns the member's BGP identifier.
    pub fn router_id(&self) -> Ipv4Addr {
        match (self.bgp.as_ref().and_then(|bgp| bgp.router_id), self.member.address) {
            (Some(id), _) | (None, IpAddr::V4(id)) => id,
            // Routers that predate RFC 6286 refuse an identifier that is no unicast address.
            (None, IpAddr::V6(_)) => match self.member.id.0.to_be_bytes() {
                [first @ (0 | 127 | 224..), b, c, d] => Ipv4Addr::new(first ^ 0x40, b, c, d),
                octets => octets.into(),
            },
        }
    }
}
