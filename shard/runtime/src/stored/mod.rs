//! Finds the registration that a stored proof names, if a new registration would get another id.

pub(crate) mod folders;
pub(crate) mod recipes;
