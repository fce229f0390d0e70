//! A forwarder that cannot start names the cause and leaves the host unchanged.

use phalanx_forwarder::ServiceSettings;
use std::net::{IpAddr, UdpSocket};

use phalanx_forwarder::Plan;
use phalanx_forwarder_rawsock::{Config, RawsockForwarder};
use phalanx_integration::veth_fixture::{INTERFACE, Wire, ip};
use phalanx_testkit::conformance::world::World;

fn config() -> Config {
    Config { ring_bytes: 1 << 20, ..Config::new(vec![INTERFACE.to_owned()], ip("10.0.0.1")) }
}

/// Asserts that the forwarder fails to start on the wire's host, and returns the error message.
fn refusal(wire: &Wire, config: &Config, plan: Plan) -> String {
    let refused = wire.host().enter(|| RawsockForwarder::start(config, plan)).expect("enter");
    let message = refused.expect_err("the start is refused").to_string();
    println!("{message}");
    let mut netlink = wire.host().netlink().expect("netlink");
    assert!(netlink.filters(wire.index()).is_ok_and(|filters| filters.is_empty()), "a drop was left behind");
    message
}

fn on(interface: &str) -> Config {
    Config { interfaces: vec![interface.to_owned()], ..config() }
}

/// Control: the configuration that the other tests modify is valid.
#[test]
fn valid_configuration_starts() {
    let wire = Wire::new();
    let start = || RawsockForwarder::start(&config(), World::default().plan());
    drop(wire.host().enter(start).expect("enter").expect("the start succeeds"));
}

#[test]
fn unusable_interfaces_are_named() {
    let wire = Wire::new();
    let mut netlink = wire.host().netlink().expect("netlink");
    let plan = || World::default().plan();
    assert_eq!(refusal(&wire, &on("eth7"), plan()), "interfaces: there is no interface eth7");
    assert_eq!(
        refusal(&wire, &Config { interfaces: Vec::new(), ..config() }, plan()),
        "interfaces: at least one interface is required"
    );
    netlink.set_mtu(wire.index(), 1279).expect("mtu");
    assert_eq!(
        refusal(&wire, &config(), plan()),
        "interfaces: the MTU of eth0 is 1279; it must be at least 1280"
    );
    // The small MTU disabled IPv6 and removed its addresses, so continue with a new wire.
    let wire = Wire::new();
    let made = wire.host().enter(tun).expect("enter").expect("a TUN device");
    assert_eq!(refusal(&wire, &on("tun0"), plan()), "interfaces: tun0 is not an Ethernet interface");
    drop(made);
}

/// Creates a TUN device, whose packets have no Ethernet header. Closing the file removes it.
fn tun() -> std::io::Result<std::fs::File> {
    use std::os::fd::AsRawFd as _;
    let file = std::fs::File::options().read(true).write(true).open("/dev/net/tun")?;
    // SAFETY: all-zero is a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (place, byte) in request.ifr_name.iter_mut().zip(b"tun0") {
        *place = libc::c_char::from_ne_bytes([*byte]);
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as i16;
    // SAFETY: `TUNSETIFF` takes a pointer to an `ifreq`, and `request` outlives the call.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    if result < 0 { Err(std::io::Error::last_os_error()) } else { Ok(file) }
}

#[test]
fn foreign_or_busy_data_address_is_named() {
    let wire = Wire::new();
    let elsewhere: IpAddr = ip("10.0.0.77");
    let mut plan = World::default().plan();
    plan.members[0].address = elsewhere;
    let message = refusal(&wire, &Config { data_address: elsewhere, ..config() }, plan.clone());
    assert!(message.starts_with("cannot receive hand-offs on 10.0.0.77 port 6081: "), "{message}");
    assert_eq!(
        refusal(&wire, &config(), plan),
        "internal error: the data address 10.0.0.1 differs from this member's address in the forwarding plan"
    );
    let taken = wire.host().enter(|| UdpSocket::bind("10.0.0.1:6081")).expect("enter").expect("bind");
    let message = refusal(&wire, &config(), World::default().plan());
    assert!(message.starts_with("cannot receive hand-offs on 10.0.0.1 port 6081: "), "{message}");
    drop(taken);
}

#[test]
fn too_many_vips_are_refused_with_the_limit() {
    let wire = Wire::new();
    let mut plan = World::default().plan();
    let service = plan.services[0].clone();
    plan.services.extend((0..3000_u32).map(|n| phalanx_forwarder::PlanService {
        settings: ServiceSettings {
            address: IpAddr::V4(std::net::Ipv4Addr::from(0xc633_0000 + n)),
            ..service.settings.clone()
        },
        ..service.clone()
    }));
    let message = refusal(&wire, &config(), plan);
    assert!(message.contains("VIPs exceed the limit of 2048"), "{message}");
}

/// Merged frames cannot be segmented without the offload metadata in the virtio-net header.
#[test]
fn kernel_without_vnet_headers_is_refused() {
    let wire = Wire::new();
    let start = |old: bool| {
        if old {
            refuse_offload_headers();
        }
        RawsockForwarder::start(&config(), World::default().plan()).err().map(|error| error.to_string())
    };
    let message = wire.host().enter(|| start(true)).expect("enter").expect("the start is refused");
    for word in [
        "open a packet socket on eth0",
        "GRO and checksum offload state",
        "PACKET_VNET_HDR",
        "Invalid argument",
    ] {
        assert!(message.contains(word), "{message:?} does not contain {word:?}");
    }
    assert_eq!(
        wire.host().enter(|| start(false)).expect("enter"),
        None,
        "control: it starts without the seccomp filter"
    );
}

/// Uses seccomp(2) to make `PACKET_VNET_HDR` fail for the calling thread, as it does on kernels that lack it.
fn refuse_offload_headers() {
    const fn step(code: u32, jt: u8, jf: u8, k: u32) -> libc::sock_filter {
        libc::sock_filter { code: code as u16, jt, jf, k }
    }
    const LOAD: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
    const EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
    const RETURN: u32 = libc::BPF_RET | libc::BPF_K;
    /// Offsets in `struct seccomp_data`: the call, and the lower halves of level and option.
    const CALL: u32 = 0;
    const LEVEL: u32 = 24;
    const OPTION: u32 = 32;
    let mut program = [
        step(LOAD, 0, 0, CALL),
        step(EQUAL, 0, 5, libc::SYS_setsockopt as u32),
        step(LOAD, 0, 0, LEVEL),
        step(EQUAL, 0, 3, libc::SOL_PACKET as u32),
        step(LOAD, 0, 0, OPTION),
        step(EQUAL, 0, 1, libc::PACKET_VNET_HDR as u32),
        step(RETURN, 0, 0, libc::SECCOMP_RET_ERRNO | libc::EINVAL as u32),
        step(RETURN, 0, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    // SAFETY: `program` outlives both calls. They affect only the calling thread and the threads that it starts.
    let result = unsafe {
        let none: libc::c_ulong = 0;
        let one: libc::c_ulong = 1;
        let filter = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, one, none, none, none)
            | libc::prctl(libc::PR_SET_SECCOMP, filter, &raw const program)
    };
    assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
}

#[test]
fn missing_capabilities_are_named() {
    let wire = Wire::new();
    let refused = |without: u32| {
        let start = || {
            drop_capabilities(without);
            RawsockForwarder::start(&config(), World::default().plan()).err().map(|error| error.to_string())
        };
        wire.host().enter(start).expect("enter")
    };
    /// The capability numbers are from include/uapi/linux/capability.h.
    const CAP_NET_ADMIN: u32 = 12;
    const CAP_NET_RAW: u32 = 13;
    /// The kernel accepts `CAP_SYS_ADMIN` in place of `CAP_NET_ADMIN` for attaching programs.
    const CAP_SYS_ADMIN: u32 = 21;
    for capabilities in [1 << CAP_NET_RAW, 1 << CAP_NET_ADMIN | 1 << CAP_SYS_ADMIN] {
        let message = refused(capabilities).expect("the start is refused");
        assert!(
            message.starts_with("no permission for raw sockets: the process needs CAP_NET_RAW"),
            "{message}"
        );
    }
    assert_eq!(refused(0), None, "control: it starts with both capabilities");
}

/// Drops effective capabilities from the calling thread.
fn drop_capabilities(capabilities: u32) {
    #[repr(C)]
    struct Header {
        version: u32,
        pid: i32,
    }
    #[repr(C)]
    #[derive(Clone, Copy, Default)]
    struct Data {
        effective: u32,
        permitted: u32,
        inheritable: u32,
    }
    // _LINUX_CAPABILITY_VERSION_3; 0 is the calling thread.
    let mut header = Header { version: 0x2008_0522, pid: 0 };
    let mut data = [Data::default(); 2];
    // SAFETY: with version 3, capget(2) writes two records, which is the size of `data`.
    let read = unsafe { libc::syscall(libc::SYS_capget, &raw mut header, data.as_mut_ptr()) };
    assert_eq!(read, 0);
    data[0].effective &= !capabilities;
    // SAFETY: with version 3, capset(2) reads two records, which is the size of `data`.
    let written = unsafe { libc::syscall(libc::SYS_capset, &raw mut header, data.as_ptr()) };
    assert_eq!(written, 0, "{}", std::io::Error::last_os_error());
}
