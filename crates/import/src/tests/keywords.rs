//! Each keyword of HAProxy and keepalived is converted, or is classified as harmless, as noted or as an obstacle.

use super::*;

const HAPROXY: &str = include_str!("fixtures/haproxy-keywords.txt");
const KEEPALIVED: &str = include_str!("fixtures/keepalived-keywords.txt");

/// Returns the keywords in `list` that `is_classified` rejects. It gets their place too.
fn unclassified(list: &str, is_classified: fn(&str, &str) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    for (place, keywords) in list.lines().filter_map(|line| line.split_once(": ")) {
        let unknown = keywords.split(' ').filter(|keyword| !is_classified(place, keyword));
        found.extend(unknown.map(|keyword| format!("{place}: {keyword}")));
    }
    found
}

fn is_classified_for_haproxy(place: &str, keyword: &str) -> bool {
    let start = match place {
        "proxy" => "",
        "option" => "option",
        "bind" => "bind :81",
        _ => "server t 10.0.1.22",
    };
    // Some keywords are known only with their arguments.
    ["", "1", "1 1", "content accept"].iter().any(|arguments| {
        let text = haproxy::listen(&format!("{start} {keyword} {arguments}"));
        !format!("{:?}", haproxy::run(&text, &haproxy::usual()).notes).contains("does not know")
    })
}

fn is_classified_for_keepalived(place: &str, keyword: &str) -> bool {
    let instance =
        |lines: &str| format!("vrrp_instance a {{\nvirtual_ipaddress {{\n10.0.1.100\n}}\n{lines}\n}}\n");
    let line = format!("{keyword} 1");
    let texts = match place {
        "virtual_server" => vec![server(&line)],
        "real_server" => vec![real_server(&line)],
        "url" => vec![real_server(&format!("HTTP_GET {{\nurl {{\npath /\n{line}\n}}\n}}"))],
        "SSL_GET" => vec![real_server(&format!("SSL_GET {{\nurl {{\npath /\n}}\n{line}\n}}"))],
        "MISC_CHECK" => vec![real_server(&format!("MISC_CHECK {{\nmisc_path /bin/a\n{line}\n}}"))],
        _ if place.ends_with("_CHECK") => vec![real_server(&format!("{place} {{\n{line}\n}}"))],
        _ => {
            let vrrp = match place {
                "top" => format!("{}{line} {{\n}}\n", instance("")),
                "vrrp_instance" => instance(&line),
                "vrrp_script" => {
                    format!("vrrp_script s {{\nscript /bin/a\n{line}\n}}\n") + &instance("track_script { s }")
                }
                "vrrp_track_process" => {
                    format!("{place} p {{\nprocess a\n{line}\n}}\n") + &instance("track_process { p }")
                }
                _ => format!("{}{place} {{\n{line}\n}}\n", instance("")),
            };
            // VRRP means something else on a director.
            vec![vrrp.clone() + &real_server(""), vrrp]
        }
    };
    texts
        .iter()
        .all(|text| !format!("{:?}", outcome(text.as_bytes(), &options()).notes).contains("is no keyword"))
}

#[test]
fn each_keyword_of_haproxy_is_classified() {
    assert_eq!(unclassified(HAPROXY, is_classified_for_haproxy), [""; 0]);
}

#[test]
fn each_keyword_of_keepalived_is_classified() {
    assert_eq!(unclassified(KEEPALIVED, is_classified_for_keepalived), [""; 0]);
}

#[test]
fn new_keyword_is_unclassified_even_if_it_resembles_a_known_one() {
    let haproxy = "proxy: log-novel hash-novel\noption: http-novel forward-novel\nbind: no-tlsv19\nserver: no-novel pool-novel";
    assert_eq!(unclassified(haproxy, is_classified_for_haproxy).len(), 7);
    for (place, _) in KEEPALIVED.lines().filter_map(|line| line.split_once(": ")) {
        assert!(!is_classified_for_keepalived(place, "vrrp_novel"), "{place}");
    }
}
