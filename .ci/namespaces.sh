# shellcheck shell=bash
# The tools and programs of the namespace tests, and the functions that run them. Sourced by `full`, `soak` and `release`.
# shellcheck disable=SC2034,SC2154 # workspace.sh sets `programs` and `tools`, and the scripts read the variables here.

readonly optimised=$PWD/target/ci/phalanx-release

# The options that restrict `namespace_tests` to the areas on the command line.
area_options=()

step_install() {
    install_packages bind9-dnsutils bird2 build-essential conntrack curl etcd-server frr gobgpd haproxy iperf3 iproute2 \
        iputils-ping jq keepalived mariadb-server nftables nginx-light openssl patroni pdns-backend-bind pdns-server postgresql \
        python3-etcd python3-grpcio python3-venv redis-server tftpd-hpa unbound vsftpd wireguard-go wireguard-tools wrk \
        dbus ethtool iptables python3-dbus python3-gi systemd ufw
    mkdir -p "$tools/bin"
    cd "$tools" || return
    # Installing the Prometheus package would start a server.
    if [[ ! -x bin/promtool ]]; then
        rm -f prometheus_*.deb
        apt-get download -qq -o APT::Sandbox::User=root prometheus
        dpkg-deb --extract prometheus_*.deb prometheus
        ln -sf "$PWD"/prometheus/usr/bin/{prometheus,promtool} bin/
    fi
    # Installing firewalld would start it.
    install_packages gir1.2-nm-1.0 python3-nftables
    if [[ ! -d firewalld ]]; then
        rm -f ./*firewall*.deb
        apt-get download -qq -o APT::Sandbox::User=root firewalld python3-firewall
        for package in ./*firewall*.deb; do dpkg-deb --extract "$package" firewalld; done
    fi
    # NetworkManager would also take over the host's interfaces.
    install_packages libbluetooth3 libcurl3-gnutls libmm-glib0 libndp0 libnm0 libteamdctl0
    if [[ ! -d network-manager ]]; then
        rm -f network-manager_*.deb
        apt-get download -qq -o APT::Sandbox::User=root network-manager
        dpkg-deb --extract network-manager_*.deb network-manager
    fi
    [[ -x venv/bin/pip ]] || python3 -m venv venv
    venv/bin/pip install --quiet --disable-pip-version-check openapi-python-client==0.29.1 \
        'cyclonedx-python-lib[json-validation]==11.*'
}

# The program as it is released.
step_optimised() {
    needs install
    cargo build --quiet --release --locked --package phalanx --bin phalanx --features kubernetes
    cp --remove-destination target/release/phalanx "$optimised"
}

# namespace_tests FORWARDER PROFILE [OPTION]...: tests the release build. The gate tests the dev build, which needs more CPU time.
namespace_tests() {
    needs install build optimised
    PATH=$tools/venv/bin:$PATH PHALANX_FORWARDER=$1 PHALANX_PROGRAM=$optimised PHALANX_FIREWALLD=$tools/firewalld \
        PHALANX_NETWORK_MANAGER=$tools/network-manager nextest run --profile "$2" "${area_options[@]}" "${@:3}"
}

# define_step NAME COMMAND...
define_step() { eval "step_${1//-/_}() { ${*:2}; }"; }

# select_steps_and_areas ARGUMENT...: sets `selected` and `area_options`. An argument that is no step, nor the first word of
# one, is an area: the beginning of the names of tests. Areas without a step select the steps of the namespace tests.
select_steps_and_areas() {
    local argument steps=() areas=()
    for argument; do
        if all_steps | awk -v word="$argument-" 'index($0 "-", word) == 1 { found = 1 } END { exit !found }'; then
            steps+=("$argument")
        else
            areas+=("$argument")
        fi
    done
    for argument in "${areas[@]}"; do
        area_options+=(--filterset "test(/^$argument/)")
    done
    ((${#steps[@]} > 0)) || steps=(netns)
    selected=$(select_steps "${steps[@]}")
}
