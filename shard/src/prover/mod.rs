//! Implements the prover's steps, generic over the backend. Each module mirrors a verifier module,
//! with the same names and the same order of steps.

pub mod aggregate;
pub mod blinder;
pub mod commitment;
pub mod final_sumcheck;
pub mod group_tree;
pub mod histogram;
pub mod joint_tree;
pub mod line;
pub mod logup;
pub mod masked;
mod norm_products;
pub mod opening;
pub mod product;
mod product_stage;
mod routed_product;
pub mod segment;
mod sparse_product;
mod value_tree;
mod whole_opening;

#[cfg(test)]
pub(crate) mod tests;
