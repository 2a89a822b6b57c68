//! Fuzzes registrations and complete proofs, which a verifier reads from untrusted sources.

use super::jobs::{DECODER, ENCODER, JobFixture};
use obelysk_protocol::circuit::Segments;
use obelysk_protocol::circuit::descriptor::{Descriptor, EmbedSpec, Encoder, NormSpec, OutputSpec};
use obelysk_protocol::circuit::encode::{decode, encode};
use obelysk_protocol::field::QM31;
use obelysk_protocol::transcript::{Blake2s, HashSuite as _};
use obelysk_protocol::verifier::Checkpoint;
use obelysk_protocol::verifier::aggregate::{verify_bytes, verify_reduced};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::continued::LinkHeader;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::soundness::is_sufficient;
use obelysk_runtime::{NodeBackend, NodeSuite};
use obelysk_shard::job::LoadedModel;
use obelysk_shard::local::prove_with_mode;
use obelysk_shard::registration::register;
use std::sync::LazyLock;

/// Hidden width of `MODEL`.
const WIDTH: usize = 6;
/// Every proof mode: 0, 1 and 2.
pub const MODES: [Mode; 3] = [Mode::Sequential, Mode::Forked, Mode::Aggregated];

/// The bit of an input's first byte that selects a registration with joint trees.
pub const JOINT_CHOICE: u8 = 0x80;

/// A model with only an embedding and a head, and no grinding, so that fuzzed bytes reach the
/// checks. Its roots do not commit to any real weights, so no valid proof of it exists.
static MODEL: LazyLock<Registered> = LazyLock::new(|| {
    let encoder = Encoder {
        name: "fuzz".into(),
        vocab: 10,
        positions: 8,
        types: 1,
        width: WIDTH as u32,
        heads: 3,
        head_dim: 2,
        ffn: 4,
        tile_k_log: 1,
        tile_n_log: 1,
        row_log: 6,
        blowup_log: 2,
        embed: EmbedSpec {
            scale: vec![1000; WIDTH],
            shift: 5,
            norm: NormSpec { eps: 1 << 14 },
        },
        layers: Vec::new(),
        output: OutputSpec {
            gain_bits: vec![0; WIDTH],
            bias_bits: vec![0; WIDTH],
        },
    };
    let security = SecurityParams {
        queries: 40,
        g_seed: 0,
        g_fold: 0,
        g_query: 0,
        ..SecurityParams::standard(1)
    };
    Registered {
        descriptor: Descriptor::Encoder(encoder),
        roots: vec![Some([1; 32]), None],
        segment_digests: Vec::new(),
        tables: None,
        security,
        manifest: [2; 32],
        epoch: None,
    }
});

static JOINT_MODEL: LazyLock<Registered> = LazyLock::new(|| MODEL.clone().with_joint_root([1; 32]));

/// Returns a well-formed proof header for `MODEL`, as a prover would write it.
pub fn honest_header(mode: Mode, tokens: usize) -> Vec<u8> {
    header_for(&MODEL, mode, tokens)
}

fn header_for(model: &Registered, mode: Mode, tokens: usize) -> Vec<u8> {
    let header = Header {
        version: model.proof_version(),
        suite: Blake2s::ID,
        mode: mode as u8,
        model_id: model.model_id::<Blake2s>(),
        ids: (0..tokens as u32).collect(),
        sequences: Vec::new(),
        output: vec![0; WIDTH],
        roots: [[3; 32], [4; 32]][..model.value_root_count(Segments::new(&model.descriptor, 1))]
            .to_vec(),
        seed_nonce: 0,
        boundaries: vec![QM31::default()],
    };
    let mut out = Vec::new();
    header.write(&mut out);
    out
}

/// A registration, and a valid proof under it in every mode.
type HonestProofs = (Registered, [Vec<u8>; 3]);

/// Registers the fixture's model with these parameters, and proves its job.
fn honest_proofs(fixture: &JobFixture, security: SecurityParams) -> HonestProofs {
    let folder = tempfile::tempdir().expect("a folder");
    let backend = NodeBackend::default();
    let registered = register::<NodeSuite, _>(
        &backend,
        &fixture.model,
        security,
        [7; 32],
        folder.path(),
        &|_| (),
    )
    .expect("registers");
    let model = LoadedModel::<NodeSuite, _>::new(
        registered.clone(),
        fixture.model.clone(),
        folder.path().to_owned(),
    );
    let proofs = MODES.map(|mode| {
        prove_with_mode(&backend, &model, &fixture.spec.input(), mode, &|_, _, _| ())
            .expect("proves")
            .0
            .write()
    });
    (registered, proofs)
}

static PROOFS: LazyLock<[HonestProofs; 2]> = LazyLock::new(|| {
    [&*ENCODER, &*DECODER].map(|fixture| honest_proofs(fixture, fixture.registered.security))
});

static JOINT_PROOFS: LazyLock<[HonestProofs; 2]> = LazyLock::new(|| {
    [&*ENCODER, &*DECODER]
        .map(|fixture| honest_proofs(fixture, fixture.registered.security.joint()))
});

/// Overwrites part of a valid proof, so that the fuzzer can reach and corrupt every step of every
/// mode. Returns whether the result still verifies.
///
/// Bit 0 of the first byte selects the toy model, bit 7 the kind of trees, and the others the mode.
/// The next two bytes give the offset at which the rest of the input replaces the proof's bytes.
fn patched_proof(data: &[u8]) -> bool {
    let Some(([choice, low, high], patch)) = data.split_first_chunk::<3>() else {
        return false;
    };
    let toy = usize::from(choice % 2);
    let mode = usize::from(choice % JOINT_CHOICE / 2) % MODES.len();
    let (registered, proofs) = match choice & JOINT_CHOICE {
        0 => &PROOFS[toy],
        _ => &JOINT_PROOFS[toy],
    };
    let honest = &proofs[mode];
    let at = usize::from(u16::from_le_bytes([*low, *high])) % honest.len();
    let mut bytes = honest.clone();
    bytes.splice(
        at..(at + patch.len()).min(honest.len()),
        patch.iter().copied(),
    );
    let accepted = verify_reduced::<NodeSuite>(registered, &bytes);
    assert!(
        accepted.is_ok() || bytes != *honest,
        "a valid proof was rejected"
    );
    // With only two queries, a few in a million invalid proofs may pass, so accepting changed bytes
    // is not a bug. The minimum security level must reject all of them.
    assert!(
        !accepted
            .as_ref()
            .is_ok_and(|a| is_sufficient(a.security_bits))
    );
    accepted.is_ok()
}

/// Parses the bytes as a link's header and as a checkpoint, whose magic and format replace the first
/// eight. A parsed value must re-encode to the same bytes.
fn parse_continued(data: &[u8]) {
    let fields = data.get(8..).unwrap_or_default();
    let link = [b"OBKP\x05\0\0\0", fields].concat();
    let mut reader = Reader::new(&link);
    if let Ok(header) = LinkHeader::read(&mut reader) {
        let mut written = Vec::new();
        header.write(&mut written);
        assert_eq!(written, link[..link.len() - reader.remaining()]);
        for is_hybrid in [false, true] {
            let claimed = header.claimed_checkpoint(is_hybrid);
            // The header's text may be longer than any valid link's.
            if let Ok(read) = Checkpoint::read(&claimed.write()) {
                assert_eq!(read, claimed);
            }
        }
    }
    for start in [b"OBKK\x01\0\0\0", b"OBKK\x02\0\0\0"] {
        let file = [start, fields].concat();
        if let Ok(checkpoint) = Checkpoint::read(&file) {
            assert_eq!(checkpoint.write(), file);
        }
    }
}

/// Verifies the bytes in three ways: as a proof, behind a well-formed header of each mode (to reach
/// the segments), and as a patch to a valid proof. Returns true only if the patched proof still
/// verifies. The bytes also go to the parsers of continued proofs.
pub fn proof(data: &[u8]) -> bool {
    parse_continued(data);
    assert!(verify_bytes::<Blake2s>(&MODEL, data).is_err());
    if let Some((first, rest)) = data.split_first() {
        let model: &Registered = match first & JOINT_CHOICE {
            0 => &MODEL,
            _ => &JOINT_MODEL,
        };
        let mode = MODES[usize::from(first % JOINT_CHOICE / 8) % MODES.len()];
        let bytes = [
            header_for(model, mode, 1 + usize::from(first % 8)),
            rest.to_vec(),
        ]
        .concat();
        // Skips the minimum security check, which would reject every proof of this model regardless
        // of its contents.
        assert!(verify_reduced::<Blake2s>(model, &bytes).is_err());
    }
    patched_proof(data)
}

/// Parses the bytes as a registration and as a descriptor. A parsed value must re-encode to the
/// same bytes.
pub fn registered(data: &[u8]) -> bool {
    let registered = Registered::read(data);
    if let Ok(registered) = &registered {
        assert_eq!(registered.write(), data);
    }
    let descriptor = decode(data);
    if let Ok(descriptor) = &descriptor {
        assert_eq!(encode(descriptor), data);
    }
    registered.is_ok() || descriptor.is_ok()
}
