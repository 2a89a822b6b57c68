//! Checks that the data sent to contracts has not changed since earlier releases. It must stay
//! stable because model keys are stored in on-chain registries, and journals identify sessions by
//! their calldata.

use crate::programs::{greedy_shape, weightless_registration};
use crate::toys::{SEQUENCE_LENGTHS, toys};
use obelysk_chain::calls::{descriptor, key};
use obelysk_chain::{Felt, Program, Shape, programs};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_starknet::session::Step;
use obelysk_starknet::submit::Submission;
use obelysk_test_models::toy;
use std::path::Path;

/// Expected results of `submission_hashes` for the golden proofs.
const INT8_HASHES: [&str; 4] = [
    "0x745b446f650995c722e67de7509a7fbcaf1c689498cdbe9a0816a6c82c99a7e",
    "0x408a0a647ca0a1f42b597c1379587a605316118e1589f8b53b55bcf4f59fb32",
    "0x41c02ebb75786a7f3423ea22282aead3aa3d4eb7e479d4bd1ed6391f6da8b5d",
    "0x1d4e036009fb0930cad62425bbb6a64d67d65df229518e594893a1a00ad686c",
];
const INT16_HASHES: [&str; 4] = [
    "0x4c65b4babcca190c4e98d953b00bc3f1c3000c02b61c1413956c39d7e9abf89",
    "0x634b4a102fbfa509795fa0656e925f54b55ba51c408173e80cc49797613a793",
    "0x2bc5da32c808dba37db088227dc665db7d4399a10a50270f26f62a507111019",
    "0x68595226797a33b272b3a3852211242e9ceb54718df682133250ed2995ff404",
];
const JOINT_HASHES: [&str; 4] = [
    "0x24a0447608367a23d044a75df05e48cf9109ce83ef7d423f0ac59fbdd19410f",
    "0x2661d2d9d87638a1546b204dcdb2686b0dec0792b0e24d62065e57d2dcc2c1b",
    "0x8a9c9185bd9e5cf583bc30902f6f094d529335174fb3a06b106a51cde36507",
    "0x301d25551d1e4b5d9daeb8f8512af92fbe5afd46e50edda7166570ea39e2a49",
];
const GROUPS_HASHES: [&str; 4] = [
    "0x2c490ce1847b9b3aa9ecc133066bfbf91feaf3116a0ed64034ea6b9658eb03d",
    "0x1d33b813f5818693293a2007d79c1a1bc043e5dd3153190003ae7dd63df7b5b",
    "0x3722c345ec0f058ac69b7340aba52b85ae0fb49f558e1dbc6a5099ae9c145f0",
    "0x6863400f645ce293c1e33b9d5831aae8caadbba050e1c118d70b44297716739",
];
const DIVIDED_HASHES: [&str; 4] = [
    "0x2283c53c5b8334685a0a123e80c844c0b1ffbb78ed7e33c0232bae7d5cf74ac",
    "0x59fbc29a8151af08772a5cbf5b8c90c5d4469d378b39c831d89a5e5aba0799c",
    "0x9a88c53529b364069c0203f8979c61c4e35190007fb2c8f4deb5325036ae9a",
    "0xc0dab7c6b2b4305e435ad1d0791084704384d7a4c740ed849e6aa44677a56",
];

/// Returns the golden registration and proof of an int8 decoder.
pub fn int8_golden() -> (Registered, Vec<u8>) {
    let read = |file| {
        std::fs::read(
            Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("golden/b880065")
                .join(file),
        )
        .unwrap()
    };
    (
        Registered::read(&read("home/models/contract/registered.obr")).unwrap(),
        read("proofs/contract-2.obk"),
    )
}

/// Returns the registration in a folder of `tests/chain`, and the bytes of one of its proofs.
pub fn stored(folder: &str, file: &str) -> (Registered, Vec<u8>) {
    let chain = Path::new(env!("CARGO_MANIFEST_DIR")).join("chain");
    let read = |file| std::fs::read(chain.join(folder).join(file)).unwrap();
    let model = Registered::read(&read("registered.obr")).unwrap();
    (model, read(file))
}

/// Returns the model key, the claim, and hashes of all transactions with (`steps`) and without
/// (`fullest`) space reserved for a relaying service.
fn submission_hashes(model: &Registered, proof: &[u8]) -> [String; 4] {
    let submission = Submission::new(model, proof, Felt::ONE, Felt::TWO, Felt::THREE).unwrap();
    let hash_step = |step: &Step| {
        let calls = step
            .calls
            .iter()
            .flat_map(|call| [call.selector, Program::hash(&call.data)]);
        Program::hash(&calls.collect::<Vec<_>>())
    };
    let hash_steps =
        |steps: &[Step]| Program::hash(&steps.iter().map(hash_step).collect::<Vec<_>>());
    [
        submission.model.key(),
        submission.model.claim(),
        hash_steps(&submission.steps),
        hash_steps(&submission.fullest),
    ]
    .map(|felt| format!("{felt:#x}"))
}

#[test]
fn int8_decoder_transactions_are_unchanged() {
    let (model, proof) = int8_golden();
    assert_eq!(submission_hashes(&model, &proof), INT8_HASHES);
}

#[test]
fn int16_decoder_transactions_are_unchanged() {
    let (model, proof) = stored("int16", "proof.obk");
    assert_eq!(submission_hashes(&model, &proof), INT16_HASHES);
}

#[test]
fn encoder_and_int8_decoder_programs_are_unchanged() {
    let decoders = toys()
        .into_iter()
        .zip(SEQUENCE_LENGTHS.into_iter().cycle())
        .map(|(toy, lengths)| (toy::decoder(&toy), greedy_shape(lengths)));
    let all = decoders.chain([(toy::model(5), Shape::Text(5))]);
    let all = all.flat_map(|(model, shape)| {
        programs(&weightless_registration(model.descriptor), &shape).unwrap()
    });
    let hashes: Vec<Felt> = all
        .map(|program| Program::hash(&program.write().unwrap()))
        .collect();
    assert_eq!(
        format!("{:#x}", Program::hash(&hashes)),
        "0x68db3116f718f873d3209b8fe81a2e053cb3ca7ec477c2914728881bea4303d"
    );
}

#[test]
fn joint_tree_transactions_are_unchanged() {
    let (model, proof) = stored("joint", "proof-mode-0.obk");
    assert_eq!(submission_hashes(&model, &proof), JOINT_HASHES);
}

#[test]
fn transactions_of_groups_and_divided_segments_are_unchanged() {
    for (file, hashes) in [
        ("proof.obk", GROUPS_HASHES),
        ("proof-long.obk", DIVIDED_HASHES),
    ] {
        let (model, proof) = stored("groups", file);
        assert_eq!(submission_hashes(&model, &proof), hashes);
    }
}

/// The second layer is cut like the first, and the third has fewer items.
#[test]
fn the_key_of_several_divided_layers_is_unchanged() {
    let (mut model, _) = stored("groups", "proof.obk");
    let Descriptor::Int16(decoder) = &mut model.descriptor else {
        panic!("expected an int16 decoder")
    };
    decoder.layers = vec![decoder.layers[0].clone(); 3];
    decoder.layers[2].window = 300;
    // The segments' digests serve as the roots of the added layers.
    model.roots.append(&mut model.segment_digests);
    model.roots.resize(5, model.roots[2]);
    let shape = greedy_shape(&[(600, 4)]);
    let felts = descriptor(&model, &shape, &programs(&model, &shape).unwrap()).unwrap();
    assert_eq!(
        format!("{:#x}", key(&felts)),
        "0x6c2adb06043212005cbb87f80dea91260194f68e81927522ade2c72bed4d713"
    );
}
