//! Encodings, braces, includes, definitions and limits.

use std::fs;

use super::*;

#[test]
fn encodings_and_line_endings_do_not_matter() {
    let expected = accepted(NAT).toml;
    let utf16 = |unit: fn(u16) -> [u8; 2]| format!("\u{feff}{NAT}").encode_utf16().flat_map(unit).collect();
    let variants: [Vec<u8>; 7] = [
        NAT.replace('\n', "\r\n").into(),
        NAT.replace('\n', "\r").into(),
        format!("\u{feff}{NAT}").into(),
        NAT.replace("    ", "\u{3000}").replace("nb_get_retry 4", "NB-GET-RETRY 4;").into(),
        // A comment in GBK, with a brace and a backslash as second bytes.
        [NAT.as_bytes(), b"# \xb8\xba\x81{\x81\\\n"].concat(),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
    ];
    for bytes in variants {
        assert_eq!(accepted(bytes).toml, expected);
    }
}

#[test]
fn missing_closing_brace_loses_no_backend() {
    let lines: Vec<&str> = DIRECT_ROUTING.lines().collect();
    for index in (0..lines.len()).filter(|index| lines[*index].trim() == "}") {
        let imported = accepted([&lines[..index], &lines[index + 1..]].concat().join("\n"));
        assert_eq!(imported.backends(), ["10.0.1.21", "10.0.1.22"], "line {}", index + 1);
        assert!(imported.notes.iter().any(|note| note.message.contains("added the closing brace")));
    }
}

#[test]
fn other_slips_are_forgiven() {
    accepted("virtual_server 192.0.2.1 80\nlb-kind dr\nreal_server 10.0.1.21 80\nweight 4\n}\n}\n}")
        .has("method = \"l2\"")
        .has("weight = 4")
        .notes(1, "added the opening brace")
        .notes(2, "misread this spelling")
        .notes(7, "no block is open");
}

#[test]
fn definitions_conditions_and_loops_expand() {
    let text = "$NET=10.0.${SUBNET}\n$SUBNET=1\n@lb1 $WEIGHT=7\n@^lb1 $WEIGHT=8\n\
                $SERVER= \\\nreal_server ${NET}.${N} 80 { \\\nweight $WEIGHT \\\n@lb2 weight 9 \\\n}\n"
        .to_owned()
        + &server("~SEQ(N, 21, 2, 23) $SERVER\n~LST({SUBNET, N}, {2, 5}, {3, 6}) $SERVER");
    let imported = accepted(&text);
    assert_eq!(imported.backends(), ["10.0.1.21", "10.0.1.23", "10.0.2.5", "10.0.3.6"]);
    imported.has("weight = 7").notes(4, "--config-id");
    accepted_with(&text, &Options { config_id: "lb2".to_owned(), ..options() }).has("weight = 9");
}

#[test]
fn template_variables_are_refused_with_their_line() {
    for line in [
        "real_server $rip 80",
        "real_server ${rip} 80",
        "real_server {{ rip }} 80",
        "real_server 10.0.1.22 <%= @port %>",
        "{% for server in servers %}",
        "persistence_timeout $timeout",
        "lb_kind $kind",
        "$real_servers",
    ] {
        let refusal = refusal(server(&format!("{line}\nreal_server 10.0.1.21 80")));
        assert!(
            refusal.starts_with("k.conf:3: error: this line has a template variable"),
            "{line}: {refusal}"
        );
    }
    accepted(real_server("# {{ managed }}\nnotify_up \"/bin/echo $1 {{.State}}\""));
}

#[test]
fn includes_are_relative_to_the_including_file() {
    let directory = tempfile::Builder::new().prefix("[odd]").tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = directory.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        path
    };
    write("conf.d/b.conf", "real_server 10.0.1.22 80\ninclude ../{x,y}.inc");
    write("conf.d/a.conf", "real_server 10.0.1.21 80\nnovel_option");
    write("conf.d/.hidden.conf", "real_server 10.0.1.99 80");
    write("x.inc", "real_server 10.0.1.23 80");
    write("y.inc", "real_server 10.0.1.24 80");
    let main = write("main.conf", &server("include conf.d/*.conf\ninclude absent.*"));
    let imported = Accepted::on(from_disk(&main), &FakeHost);
    assert_eq!(imported.backends(), ["10.0.1.21", "10.0.1.22", "10.0.1.23", "10.0.1.24"]);
    imported.notes(2, "a.conf:2: left out: novel_option").notes(4, "no file matches absent.*");

    write("y.inc", "\ninclude conf.d/../main.conf");
    let refusal = from_disk(&main).result.unwrap_err().to_string();
    assert!(refusal.contains("y.inc:2: error: circular include"), "{refusal}");
    write("y.inc", "includea absent.conf");
    assert!(from_disk(&main).result.unwrap_err().message.contains("no file matches"));
}

#[test]
fn broken_and_huge_input_is_refused() {
    let doubling: String =
        (1..40).map(|level| format!("$A{level}=${{A{0}}}${{A{0}}}\n", level - 1)).collect();
    for (text, reason) in [
        (String::new(), "neither a virtual_server nor"),
        ("vrrp_instance a {\n}".to_owned(), "no VRRP instance has an address"),
        ("a\n\0".to_owned(), "k.conf:2: error: found a NUL byte"),
        (" ".repeat(16_000_001), "larger than 16 MB"),
        ("a { ".repeat(1000), "nested more than 16 deep"),
        ("$A=$A\n$A".to_owned(), "contains itself"),
        (format!("$A0={}\n{doubling}$A39", "x".repeat(1000)), "expands to more than"),
        ("~SEQ(A, 4000000000)".to_owned(), "expands to more than"),
        ("~SEQ(A, 1, 0, 2) x".to_owned(), "invalid"),
        (format!("include {}", "{a,b}".repeat(30)), "too many alternatives"),
    ] {
        let refusal = refusal(&text);
        assert!(refusal.contains(reason), "{refusal}");
    }
}
