//! Tests of NAT with offloads and small MTUs.
