//! Links, addresses, routes, rules, neighbours and tc filters, through rtnetlink (rtnetlink(7)).

pub(crate) mod address;
pub(crate) mod change_monitor;
pub(crate) mod default_route;
pub(crate) mod link;
pub(crate) mod link_settings;
pub(crate) mod local_rule;
pub(crate) mod neighbour;
pub(crate) mod output_table;
pub(crate) mod route;
pub(crate) mod routing_rule;
pub(crate) mod socket;
pub(crate) mod stacked_interfaces;
pub(crate) mod tc;
