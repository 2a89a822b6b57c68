//! Tests Raft replication: simulations of the pure member in virtual time, real members over
//! loopback, and malicious peers.

mod host;
mod hostile;
mod loopback;
mod machine;
mod simulator;
