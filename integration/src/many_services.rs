//! Generates the definitions of many services, for benchmarks.

use std::fmt::Write as _;
use std::net::Ipv4Addr;

/// Returns `count` `[[service]]` sections named `s0`, `s1` and so on, with `each` backends. A service's first backend
/// is `stride` after that of the service before it. In the first `drained` services, the first backend is drained.
pub fn to_toml(count: u32, each: u32, stride: u32, drained: u32) -> String {
    let mut text = String::new();
    for service in 0..count {
        let vip = address(18, service);
        let _ = write!(
            text,
            "[[service]]\nname = \"s{service}\"\naddress = \"{vip}\"\nport = 80\nmethod = \"ipip\"\n"
        );
        for n in 0..each {
            let drain = if n == 0 && service < drained { "drain = true\n" } else { "" };
            let _ =
                write!(text, "[[service.backend]]\naddress = \"{}\"\n{drain}", backend(service * stride + n));
        }
    }
    text
}

/// Returns the address of the backend with this number.
const fn backend(number: u32) -> Ipv4Addr {
    address(19, number)
}

/// Returns an address in 198.18.0.0/15, which is reserved for benchmarks (RFC 2544).
const fn address(second: u8, number: u32) -> Ipv4Addr {
    Ipv4Addr::new(198, second, (number / 250) as u8, (number % 250 + 1) as u8)
}
