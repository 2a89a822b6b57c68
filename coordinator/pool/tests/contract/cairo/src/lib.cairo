//! Contract classes for the pool's tests. They have no access control, so deploy them only on a
//! local node.

mod actor;
mod probe;
mod stand_in;
mod token;
