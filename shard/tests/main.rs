//! Integration tests that run models through witness generation, the prover and the verifier. They
//! share one test binary, because each separate binary would compile the prover again.

mod budgets;
mod caches;
mod common;
mod continued;
mod decoder;
mod end_to_end;
#[path = "../../tests/soundness/equations.rs"]
mod equations;
mod families;
mod fine_attention;
mod forged_continued;
mod golden;
mod groups;
mod hybrid_links;
mod indexed_scores;
mod int16;
mod joint;
mod padded;
mod products;
mod segment;
mod short_block;
mod test_vectors;
#[path = "../src/prover/tests/view.rs"]
mod view;
mod weights_in_place;
