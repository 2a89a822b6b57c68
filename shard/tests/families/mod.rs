//! Every decoder family from a published folder to a verified proof: import, quantise, store, register, generate, prove. And
//! provers who are honest about another model than the registered one.

mod fidelity;
mod forged;
mod models;
mod whole;
