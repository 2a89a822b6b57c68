//! Runs `obelysk-proxy` against a mock server, which replays a recorded answer and its real proof, or
//! misbehaves. `tests/clients/proxy_suite.py` runs it against the real server.

mod access;
mod client;
mod hostile;
mod requests;
mod samples;
mod server;
mod turns;
mod unproved;
