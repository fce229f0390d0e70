//! The keywords that the converter does not read, and what their absence means.

const NO_VRRP: &str = "there is no VRRP; the members authenticate each other, elect who advertises each address, and replicate connections";
pub(super) const NO_EFFECT: &str = "without effect here, or obsolete in keepalived too";
pub(super) const NOT_NEEDED: &str = "Phalanx needs no such setting";
pub(super) const OTHER_NETWORK: &str = "only the clients of that network reach the addresses: if the members run in it, remove this line from a copy";

/// The keywords that move all sections to another network namespace.
pub(super) const NAMESPACES: &str = "net_namespace net_namespace_ipvs";

/// What it means that a statement is not in the output.
#[derive(Clone, Copy)]
pub(super) enum Absence {
    /// It makes no difference to the clients.
    Harmless(&'static str),
    Noted(&'static str),
    /// Its virtual server or VRRP instance cannot be imported.
    Fatal(&'static str),
}

const KEYWORDS: &[(&str, Absence)] = &[
    (
        "accept advert_int auth_pass auth_type authentication check_unicast_src default_interface disable_local_igmp \
         dont_track_primary down_timer_adverts garp_extra_if garp_group garp_interval garp_lower_prio_delay \
         garp_lower_prio_repeat garp_master_delay garp_master_refresh garp_master_refresh_repeat garp_master_repeat \
         global_tracking gna_interval group higher_prio_send_advert interface_up_down_delays kernel_rx_buf_size \
         linkbeat_interfaces linkbeat_use_polling log_unknown_vrids lower_prio_no_advert lvs_id lvs_sync_daemon \
         lvs_sync_daemon_interface mcast_dst_ip mcast_src_ip native_ipv6 no_accept nopreempt old_unicast_checksum preempt \
         preempt_delay priority promote_secondaries router_id skip_check_adv_addr state strict_mode \
         sync_group_tracking_weight thread_timer_expired v3_checksum_as_v2 version virtual_router_id \
         vrrp_check_unicast_src vrrp_down_timer_adverts vrrp_garp_extra_if vrrp_garp_interval vrrp_garp_lower_prio_delay \
         vrrp_garp_lower_prio_repeat vrrp_garp_master_delay vrrp_garp_master_refresh vrrp_garp_master_refresh_repeat \
         vrrp_garp_master_repeat vrrp_gna_interval vrrp_higher_prio_send_advert vrrp_ipsets vrrp_iptables \
         vrrp_lower_prio_no_advert vrrp_mcast_group4 vrrp_mcast_group6 vrrp_min_garp vrrp_notify_priority_changes \
         vrrp_script vrrp_skip_check_adv_addr vrrp_startup_delay vrrp_strict vrrp_sync_group vrrp_track_file \
         vrrp_track_process vrrp_version",
        Absence::Harmless(NO_VRRP),
    ),
    (
        "notification_email notification_email_from smtp_alert smtp_alert_checker smtp_alert_vrrp smtp_connect_timeout \
         smtp_helo_name smtp_server no_checker_emails no_email_faults",
        Absence::Harmless("Phalanx sends no mail; alert on its metrics or its log"),
    ),
    (
        "connect_ip connect_port connect_timeout debug delay_before_retry delay_loop flag_1 flag_2 flag_3 inhibit_on_failure \
         mh_port nat_mask nb_get_retry net_mask regex_max_offset regex_min_offset regex_no_match regex_options \
         regex_stack retry sh_port sorry_server_inhibit sorry_server_lvs_method virtualhost weight",
        Absence::Harmless(NO_EFFECT),
    ),
    (
        "alpha enable_script_security enable_sni fast_recovery ha_suspend hashed helo_name ip_family log_all_failures \
         lvs_flush lvs_flush_on_stop lvs_flush_onstop mh_fallback omega sh_fallback snmp_name warmup bfd_cpu_affinity \
         bfd_no_swap bfd_priority bfd_process_name bfd_rlimit_rttime bfd_rt_priority checker_cpu_affinity \
         checker_log_all_failures checker_no_swap checker_priority checker_process_name checker_rlimit_rttime \
         checker_rt_priority child_wait_time config_save_dir data_use_instance dbus_service_name dynamic_interfaces \
         enable_dbus enable_snmp_checker enable_snmp_keepalived enable_snmp_rfc enable_snmp_rfcv2 enable_snmp_rfcv3 \
         enable_snmp_vrrp enable_traps include_check instance lvs_netlink_cmd_rcv_bufs lvs_netlink_cmd_rcv_bufs_force \
         lvs_netlink_monitor_rcv_bufs lvs_netlink_monitor_rcv_bufs_force max_auto_priority min_auto_priority_delay \
         namespace_with_ipsets nftables nftables_counters nftables_ifindex nftables_ipvs nftables_ipvs_priority \
         nftables_ipvs_start_fwmark nftables_priority process_monitor_rcv_bufs process_monitor_rcv_bufs_force \
         process_name process_names random_seed reload_check_config reload_file reload_repeat reload_time_file \
         snmp_socket tmp_config_directory umask use_pid_dir vrrp_cpu_affinity vrrp_netlink_cmd_rcv_bufs \
         vrrp_netlink_cmd_rcv_bufs_force vrrp_netlink_monitor_rcv_bufs vrrp_netlink_monitor_rcv_bufs_force vrrp_no_swap \
         vrrp_priority vrrp_process_name vrrp_rlimit_rttime vrrp_rt_priority vrrp_rx_bufs_multiplier vrrp_rx_bufs_policy",
        Absence::Harmless(NOT_NEEDED),
    ),
    ("password", Absence::Noted("passwords are never copied")),
    (
        "bfd_instance track_bfd track_file track_group track_interface track_process track_script track_src_ip",
        Absence::Noted(
            "nothing else moves a VIP; a member stops advertising by itself when it is not ready or loses its link",
        ),
    ),
    (
        "use_ipvlan use_vmac use_vmac_addr vmac_addr_prefix vmac_prefix vmac_xmit_base",
        Absence::Noted("a VIP has the MAC address of the member that advertises it"),
    ),
    ("unicast_peer unicast_src_ip", Absence::Noted("the seeds come from the first instance that has peers")),
    ("unicast_fault_no_peer unicast_ttl", Absence::Harmless(NO_VRRP)),
    (
        "notify notify_backup notify_deleted notify_down notify_fault notify_master notify_master_rx_lower_pri \
         notify_priority_changes notify_stop notify_up quorum_down quorum_up rs_init_notifies",
        Absence::Noted("only a VIP that moves can run a hook; otherwise alert on the metrics or the log"),
    ),
    (
        "shutdown_script shutdown_script_timeout startup_script startup_script_timeout",
        Absence::Noted("run it from the systemd unit, by ExecStartPre or ExecStopPost"),
    ),
    ("uthreshold lthreshold", Absence::Noted("backends have no connection limit")),
    ("persistence_engine", Absence::Noted("affinity depends only on the client's address")),
    ("bind_if bind_port bindto fwmark", Absence::Noted("checks use the member's routes and source address")),
    (
        "fifo_write_vrrp_states_on_reload lvs_notify_fifo lvs_notify_fifo_script notify_fifo notify_fifo_script \
         vrrp_notify_fifo vrrp_notify_fifo_script",
        Absence::Noted("there is no FIFO; use a hook, or `phalanx events`"),
    ),
    ("ssl", Absence::Noted("HTTPS checks send no client certificate and do not verify the server's")),
    ("http_protocol", Absence::Noted("checks always use HTTP/1.1")),
    (
        "lb_kind",
        Absence::Noted("keepalived reads it only in a virtual_server; a real_server takes lvs_method"),
    ),
    (
        "static_ipaddress static_routes static_rules virtual_routes virtual_rules vrf",
        Absence::Noted("configure this in the host's network settings"),
    ),
    ("virtual_server_group", Absence::Noted("no imported virtual server uses it")),
    (
        "real_server sorry_server",
        Absence::Noted("it is outside a virtual_server block; check the braces above it"),
    ),
    (NAMESPACES, Absence::Noted(OTHER_NETWORK)),
    // These come from DPVS's fork of keepalived.
    (
        "allow_list blklst_group_name deny_list iif src_range whtlst_group_name",
        Absence::Fatal(
            "it restricts the clients: remove it from a copy, and give the service allowed_sources",
        ),
    ),
];

/// Like [`KEYWORDS`], and before it, where the machines run the servers themselves. There VRRP decides which server is used.
const ON_MEMBERS: &[(&str, Absence)] = &[
    ("dont_track_primary", Absence::Noted("a member whose link is down always gives the VIP up")),
    ("vrrp_startup_delay", Absence::Noted("a starting member waits only for takeover_delay")),
    (
        "vrrp_strict strict_mode",
        Absence::Noted(
            "with it keepalived may drop all packets to the addresses, while the members always accept them",
        ),
    ),
    (
        "garp_master_refresh vrrp_garp_master_refresh",
        Absence::Noted("members repeat their gratuitous ARP every 30 s"),
    ),
    (
        "smtp_alert smtp_alert_checker smtp_alert_vrrp",
        Absence::Noted("Phalanx sends no mail when a VIP moves; use a hook, or alert on its metrics"),
    ),
    ("init_fail", Absence::Noted("the first result of a script decides, whatever its rise")),
    (
        "notify_priority_changes vrrp_notify_priority_changes",
        Absence::Noted("no hook runs when only the priority changes"),
    ),
    (
        "vrrp_script vrrp_track_process vrrp_track_file",
        Absence::Noted("no imported instance tracks it, so it has no effect"),
    ),
    ("group", Absence::Noted("it is outside a vrrp_sync_group; check the braces above it")),
    (
        "enable_script_security",
        Absence::Noted("a script that other users can change runs all the same; `phalanx check` warns of it"),
    ),
    (
        "notify_master_rx_lower_pri",
        Absence::Noted("no hook runs when a partition ends, unless it advertises the VIP"),
    ),
    ("vrf", Absence::Fatal(OTHER_NETWORK)),
];

/// Returns `None` for a word that keepalived does not know.
pub(super) fn absence(keyword: &str, is_on_members: bool) -> Option<Absence> {
    let of_setup = if is_on_members { ON_MEMBERS } else { &[] };
    let mut all = of_setup.iter().chain(KEYWORDS);
    all.find(|(list, _)| list.split(' ').any(|known| known == keyword)).map(|(_, absence)| *absence)
}
