apiVersion: v2
name: phalanx
description: A load balancer for Services of type LoadBalancer, whose members replicate their connections.
type: application
# Both are the version in Cargo.toml, which `cargo xtask release` checks.
version: 0.10.0
appVersion: 0.10.0
keywords: [load-balancer, arp, bgp]
