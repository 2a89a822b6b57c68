//! Tests what a registration reads from its file.

use crate::{ENCODER, GROUPS, HIDDEN_WEIGHTS, JOINT, JOINT_CONTRACT};

#[test]
fn a_registration_has_every_root_and_byte_of_its_file() {
    for (golden, version) in [
        (ENCODER, 2),
        (HIDDEN_WEIGHTS, 2),
        (JOINT, 3),
        (JOINT_CONTRACT, 3),
        (GROUPS, 4),
    ] {
        let model = golden.model();
        assert!(model.write() == golden.registration);
        assert_eq!(model.proof_version(), version);
        assert_eq!(model.ungrouped().is_none(), version == 4);
        for (segment, &root) in model.roots.iter().enumerate() {
            assert_eq!(model.weight_root(segment), root);
        }
    }
}

#[test]
fn a_segment_beyond_the_listed_roots_has_no_weights() {
    let mut model = GROUPS.model();
    let last = model.roots.len() - 1;
    model.roots.truncate(last);
    assert_eq!(model.weight_root(last), None);
}
