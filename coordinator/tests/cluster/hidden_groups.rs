//! Tests hidden weights with layer groups, step by step as nodes run them: groups that disagree
//! about the hidden text, forged links, the positions that are opened, and the stored formats.

use obelysk_model::IntegerModel;
use obelysk_model::infer::generate_batch;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::field::{ONE, signed};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::groups::{AssembleError, GroupProof, Groups, join_pieces};
use obelysk_protocol::verifier::link::{self, Link, LinkProof};
use obelysk_protocol::verifier::mode::MODE_AGGREGATED;
use obelysk_protocol::verifier::parsed::{assemble, read_proof};
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::text::{self, HiddenParts, TextOpening};
use obelysk_runtime::proving::hidden::{GroupShare, Share};
use obelysk_runtime::proving::job_bytes::{Grant, JobSpec, Permit};
use obelysk_shard::group::{GroupProver, HiddenState, ProofSeed};
use obelysk_shard::hiding::{self, HidingProver, ProofKeys, SharedKeys};
use obelysk_shard::job::JobError;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::registration::{RegisterError, group_tree_path, weight_stack};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::mpsc::channel;
use tempfile::TempDir;

/// The embedding, and then the layer with the head.
const GROUP_SIZES: [usize; 2] = [1, 2];
const PROMPT: [u32; 2] = [3, 14];

fn key(byte: u8) -> Key {
    Key::new([byte; 32])
}

fn model() -> IntegerModel {
    let mut model = toy::int16(&Int16Toy {
        layers: 1,
        hidden_weights: true,
        ..Int16Toy::default()
    });
    if let Descriptor::Int16(decoder) = &mut model.descriptor {
        decoder.row_log = 14;
    }
    model
}

/// A registration that skips the checks, so that its rows need to hold only a short text's pads.
struct Owner {
    backend: Simd,
    model: IntegerModel,
    registered: Registered,
    secret: Key,
    dir: TempDir,
}

impl Owner {
    fn new(model: IntegerModel, secret: u8, sizes: [usize; 2]) -> Self {
        let registered = Registered {
            descriptor: model.descriptor.clone(),
            roots: vec![Some([0; 32]); 3],
            segment_digests: Vec::new(),
            tables: None,
            security: SecurityParams::with_tails(2),
            manifest: [7; 32],
            epoch: Some([secret; 16]),
        };
        let mut owner = Self {
            backend: Simd::default(),
            model,
            registered: registered
                .with_blank_groups(&Groups::from_sizes(sizes).unwrap())
                .unwrap(),
            secret: key(secret),
            dir: tempfile::tempdir().unwrap(),
        };
        owner.registered = hiding::commit_weights::<Blake2s, _>(&owner.prover(), &|_| ()).unwrap();
        owner
    }

    fn prover(&self) -> HidingProver<'_, Simd> {
        HidingProver {
            backend: &self.backend,
            registered: &self.registered,
            model: &self.model,
            dir: self.dir.path(),
            secret: &self.secret,
        }
    }
}

static OWNER: LazyLock<Owner> = LazyLock::new(|| Owner::new(model(), 1, GROUP_SIZES));
static RENEWED: LazyLock<Owner> = LazyLock::new(|| Owner::new(model(), 2, GROUP_SIZES));

/// The statement of an answer to the hidden [`PROMPT`].
static INPUT: LazyLock<PublicInput> = LazyLock::new(|| {
    let model = model();
    let answer = generate_batch(&model.descriptor, &model.weights, &[&PROMPT], 1, &[]).unwrap();
    let mut input = PublicInput {
        ids: [&PROMPT[..], &answer[0]].concat(),
        sequences: vec![Sequence::greedy(2, 1)],
        output: Vec::new(),
    };
    TextOpening::take(
        &mut input,
        HiddenParts {
            prompt: true,
            completion: false,
        },
        key(9),
    );
    input
});

fn opening(prompt: [u32; 2]) -> TextOpening {
    TextOpening {
        salt: key(9),
        ids: prompt.to_vec(),
    }
}

fn shared_keys(prompt: [u32; 2]) -> SharedKeys {
    SharedKeys {
        key: key(3),
        text: Some(opening(prompt)),
    }
}

/// Proves each group with its own keys, and without cached witnesses. `change_roots` sees the roots
/// of both groups and of the text before the seed is drawn.
fn prove_pieces(
    keys: [SharedKeys; 2],
    change_roots: &dyn Fn(&mut [[u8; 32]]),
) -> Result<(Header, Vec<GroupProof>), JobError> {
    let registered = &OWNER.registered;
    let prover = OWNER.prover();
    let maskings =
        keys.map(|shared| prover.masking(&ProofKeys::from_permit(&OWNER.secret, shared)));
    let layout = registered.layout(INPUT.tokens());
    let groups =
        [0, 1].map(|i| GroupProver::<Blake2s, _>::masked(&maskings[i], &layout.groups()[i]));
    let mut state = HiddenState::new(Vec::new());
    let mut committed = Vec::new();
    for group in &groups {
        let (sender, outputs) = channel();
        let mut values = group.commit(&INPUT, state, &|output| sender.send(output).unwrap())?;
        assert!(values.witness_bytes() > 0);
        values.evict_witnesses();
        assert_eq!(values.witness_bytes(), 0);
        committed.push(values);
        state = outputs.try_recv().unwrap();
    }
    assert!(state.values().is_empty(), "the hidden text left its group");
    let mut roots = [
        committed[0].roots()[0],
        committed[1].roots()[0],
        opening(PROMPT).root(),
    ];
    change_roots(&mut roots);
    let statement = LazyStatement::new::<Blake2s>(registered, INPUT.clone(), MODE_AGGREGATED)?;
    let seed = ProofSeed::draw(&OWNER.backend, registered, &statement, &roots);
    let mut pieces = Vec::new();
    for (group, values) in groups.iter().zip(committed) {
        pieces.push(group.prove(&statement, &seed, values)?.0);
    }
    Ok((seed.header(registered, &statement), pieces))
}

fn join(header: &Header, pieces: &[GroupProof]) -> Result<Vec<u8>, AssembleError> {
    join_pieces(
        &OWNER.registered,
        header.clone(),
        &[&pieces[0].write(), &pieces[1].write()],
    )
}

fn link_to(new: &Owner) -> Result<Vec<u8>, JobError> {
    hiding::link::<Blake2s, _>(&OWNER.prover(), &new.prover())
}

/// A job with made-up grants, which is enough for the encoding of its shares.
fn job() -> JobSpec {
    let grants = (0..3).map(|i| Grant {
        sealed: key(10 + i),
        tag: key(20 + i),
    });
    JobSpec {
        permit: Some(Permit {
            number: 4,
            shared: shared_keys(PROMPT),
            grants: grants.collect(),
        }),
        ..JobSpec::new(
            [5; 32],
            MODE_AGGREGATED,
            INPUT.ids.clone(),
            INPUT.sequences.clone(),
        )
    }
}

fn golden_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden/hidden-groups-1")
}

fn golden(name: &str) -> Vec<u8> {
    fs::read(golden_dir().join(name)).unwrap()
}

#[test]
#[ignore = "writes golden files"]
fn write_golden_hidden_groups() {
    let dir = golden_dir().with_file_name("new");
    fs::create_dir_all(&dir).unwrap();
    let write = |name: &str, bytes: Vec<u8>| fs::write(dir.join(name), bytes).unwrap();
    let keys = ProofKeys::from_permit(&OWNER.secret, shared_keys(PROMPT));
    let proved = OWNER
        .prover()
        .prove_with_keys::<Blake2s>(&INPUT, &keys, &|_, _, _| ());
    write("proof.obk", proved.unwrap().0.write());
    write("registered.obr", OWNER.registered.write());
    write("renewed.obr", RENEWED.registered.write());
    write("link.obl", link_to(&RENEWED).unwrap());
    write(
        "share.bin",
        GroupShare::for_group(&job(), 1..3).unwrap().encode(),
    );
}

#[test]
fn the_golden_proof_verifies_and_separate_provers_reproduce_it() {
    let registered = Registered::read(&golden("registered.obr")).unwrap();
    let bytes = golden("proof.obk");
    let accepted = text::verify_opened(&registered, &bytes, &opening(PROMPT)).unwrap();
    assert!(accepted.security_bits >= 100.0 && accepted.ids.starts_with(&PROMPT));
    let (header, pieces) = prove_pieces([PROMPT; 2].map(shared_keys), &|_| ()).unwrap();
    assert!(header.is_grouped() && join(&header, &pieces).unwrap() == bytes);
    assert!(text::verify(&RENEWED.registered, &bytes).is_err());
}

/// The prover also computes the neighbours of each queried position, which must not be sent.
#[test]
fn a_grouped_proof_or_link_opens_each_segment_once_at_the_queried_positions() {
    let params = OWNER.registered.opening();
    let proof = read_proof::<Blake2s>(&OWNER.registered, &golden("proof.obk")).unwrap();
    let openings = proof
        .segments
        .iter()
        .filter_map(|span| span.opening.combined.as_ref());
    let oracles: Vec<_> = openings.flat_map(|opening| &opening.oracles).collect();
    let pair = Link::new(&OWNER.registered, &RENEWED.registered).unwrap();
    let linked = LinkProof::read(&pair, &golden("link.obl"))
        .unwrap()
        .opening
        .oracles;
    assert_eq!((oracles.len(), linked.len()), (2 * 3, 2 * 3 + 1));
    for (segment, weights) in OWNER.model.weights.segments.iter().enumerate() {
        let rows = weight_stack(&OWNER.model.descriptor, &weights.matrices)
            .rows(params.h)
            .unwrap();
        let width = rows + params.salt as usize;
        for opened in [
            oracles[2 * segment],
            &linked[2 * segment],
            &linked[2 * segment + 1],
        ] {
            assert_eq!(opened.symbols.len() % width, 0);
            assert!((1..=params.queries).contains(&(opened.symbols.len() / width)));
        }
    }
}

/// The head reads no prompt token, so each piece is valid alone.
#[test]
fn groups_that_disagree_about_the_hidden_text_or_a_pad_are_rejected() {
    let other_pads = SharedKeys {
        key: key(4),
        ..shared_keys(PROMPT)
    };
    for (last_keys, boundary) in [(shared_keys([4, 14]), 0), (other_pads, 1)] {
        let (header, mut pieces) = prove_pieces([shared_keys(PROMPT), last_keys], &|_| ()).unwrap();
        assert_eq!(
            join(&header, &pieces),
            Err(AssembleError::Boundary(boundary))
        );
        // The proof has room for only one side's values, and neither passes.
        let is_rejected = |pieces: &[GroupProof]| {
            text::verify(
                &OWNER.registered,
                &assemble(header.clone(), pieces.to_vec()).write(),
            )
            .is_err()
        };
        assert!(is_rejected(&pieces));
        *pieces[1 - boundary].boundaries.last_mut().unwrap() =
            pieces[boundary].boundaries[0].clone();
        assert!(is_rejected(&pieces));
    }
}

#[test]
fn a_grouped_proof_cannot_be_opened_to_another_text() {
    let other = opening([4, 14]);
    let (header, pieces) = prove_pieces([PROMPT; 2].map(shared_keys), &|roots| {
        roots[2] = other.root()
    })
    .unwrap();
    let bytes = join(&header, &pieces).unwrap();
    assert!(
        text::verify(&OWNER.registered, &bytes).is_ok(),
        "an unopened root claims nothing"
    );
    for bytes in [bytes, golden("proof.obk")] {
        assert_eq!(
            text::verify_opened(&OWNER.registered, &bytes, &other),
            Err(VerifyError::TextOpening)
        );
    }
}

#[test]
fn a_group_is_not_proved_for_the_seed_of_another_commitment() {
    let refused = prove_pieces([PROMPT; 2].map(shared_keys), &|roots| roots.swap(0, 1));
    assert!(matches!(refused, Err(JobError::Redacted(reason)) if reason.contains("seed")));
}

#[test]
fn a_link_covers_the_weights_of_every_group() {
    let [old, new] =
        ["registered.obr", "renewed.obr"].map(|name| Registered::read(&golden(name)).unwrap());
    let bytes = golden("link.obl");
    assert!(link::verify::<Blake2s>(&old, &new, &bytes).unwrap() >= 100.0);
    assert!(link_to(&RENEWED).unwrap() == bytes);
    for segment in 0..3 {
        let mut changed = model();
        changed.weights.segments[segment].matrices[0].data[5] ^= 1;
        let forged = link_to(&Owner::new(changed, 2, GROUP_SIZES));
        assert!(
            matches!(forged, Err(JobError::Verify(VerifyError::Opening(_)))),
            "{segment}"
        );
    }
    // Oracles 0 and 1 are the first group's, old and new. Oracles 2 and 3 start the second's trees.
    let changes: [fn(&mut LinkProof); 6] = [
        |p| p.values[2] += ONE,
        |p| p.root = RENEWED.registered.group_roots()[1],
        |p| p.opening.oracles[3].nodes[0][0] ^= 1,
        |p| p.opening.oracles[2].nodes = p.opening.oracles[0].nodes.clone(),
        |p| p.opening.oracles[4].nodes = p.opening.oracles[2].nodes.clone(),
        |p| *p.opening.oracles[5].symbols.last_mut().unwrap() += signed(1),
    ];
    let honest = LinkProof::read(&Link::new(&old, &new).unwrap(), &bytes).unwrap();
    for (i, change) in changes.into_iter().enumerate() {
        let mut proof = honest.clone();
        change(&mut proof);
        assert!(
            link::verify::<Blake2s>(&old, &new, &proof.write()).is_err(),
            "change {i}"
        );
    }
}

#[test]
fn linked_registrations_need_the_same_groups_and_distinct_roots() {
    let with_roots = |roots: &[u8]| {
        let mut registered = OWNER.registered.clone();
        registered.roots = roots.iter().map(|&root| Some([root; 32])).collect();
        registered
    };
    let can_link = |new: [u8; 3]| Link::new(&with_roots(&[1, 2, 3]), &with_roots(&new)).is_ok();
    assert!(can_link([4, 5, 6]));
    for new in [
        [1, 2, 3],
        [4, 2, 6],
        [4, 5, 1],
        [4, 5, 4],
        [4, 5, 5],
        [4, 4, 4],
    ] {
        assert!(!can_link(new), "{new:?}");
    }
}

/// Each grouping counts its own proofs, so shared tails could be opened too often.
#[test]
fn other_groups_get_other_masks_from_the_same_secret() {
    let regrouped = Owner::new(model(), 1, [2, 1]).registered;
    assert!(
        regrouped
            .roots
            .iter()
            .all(|digest| !OWNER.registered.roots.contains(digest))
    );
}

#[test]
fn a_groups_tree_is_rebuilt_only_from_its_weights_and_keys() {
    let dir = tempfile::tempdir().unwrap();
    let rebuild = |model: &IntegerModel, secret| {
        hiding::rebuild_group::<Blake2s, _>(
            &OWNER.backend,
            model,
            &OWNER.registered,
            &key(secret),
            dir.path(),
            1,
        )
    };
    let tree = |dir: &TempDir| fs::read(group_tree_path(dir.path(), 1)).ok();
    let mut changed = model();
    changed.weights.segments[2].matrices[0].data[5] ^= 1;
    assert!(matches!(
        rebuild(&changed, 1),
        Err(RegisterError::Weights { segment: 2 })
    ));
    assert!(matches!(
        rebuild(&OWNER.model, 2),
        Err(RegisterError::Weights { segment: 1 })
    ));
    assert!(tree(&dir).is_none());
    rebuild(&OWNER.model, 1).unwrap();
    assert!(tree(&dir).unwrap() == tree(&OWNER.dir).unwrap());
}

#[test]
fn a_groups_share_is_exactly_the_shares_of_its_segments() {
    let job = job();
    let bytes = golden("share.bin");
    let share = GroupShare::decode(&bytes).unwrap().unwrap();
    assert!(
        share
            .shares()
            .map(Some)
            .eq([1, 2].map(|segment| Share::for_segment(&job, segment)))
    );
    assert_eq!(GroupShare::for_group(&job, 1..3).unwrap().encode(), bytes);
    assert!(GroupShare::for_group(&job, 1..4).is_none());
    assert!((5..bytes.len()).all(|end| GroupShare::decode(&bytes[..end]).is_err()));
    assert!(GroupShare::decode(&[&bytes[..], &[0]].concat()).is_err());
    // This is how a node of an earlier release refuses it.
    assert!(
        Share::decode(&bytes)
            .unwrap_err()
            .to_string()
            .contains("another release")
    );
}
