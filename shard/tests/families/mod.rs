//! Takes every decoder family from a checkpoint folder to a verified proof: import, quantise,
//! store, register, generate, prove. Also tests provers that honestly prove a model other than the
//! registered one.

mod end_to_end;
mod fidelity;
mod forged;
mod int16;
mod models;
