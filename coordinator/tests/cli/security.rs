//! Tests `model register --security`: proofs at each level, refusals, forgeries against the rules
//! of stretched registrations, and the worked table of `docs/specification/soundness.md` §8.

use crate::nodes::{coordinator_with, node, token};
use crate::toy::{TestHome, with_trees};
use obelysk_model::import::ModelConfig;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_model::{preset, validate};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::circuit::{PublicInput, Sampling, Segments, Sequence, build, exp_tables};
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Poseidon252, Transcript, pow_ok};
use obelysk_protocol::verifier::aggregate::{
    ForkSeeds, SegmentBoundaries, SegmentInstance, Statement, absorb_closing, absorb_roots,
    segment_fork,
};
use obelysk_protocol::verifier::boundary::input_for_segment;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::groups::{self, Groups, span_circuit};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::opening::{
    CombinedProof, OpeningError, absorb_all, label, row_vars,
};
use obelysk_protocol::verifier::plan::item_count;
use obelysk_protocol::verifier::proof::{Header, Proof, opening_shape};
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::seed::{main_transcript, open_statement};
use obelysk_protocol::verifier::segment::verify as verify_claims;
use obelysk_protocol::verifier::ungrouped::{read_segment, verify_aggregated, verify_segment};
use obelysk_protocol::verifier::{VerifyError, soundness};
use obelysk_sdk::{Security, Trees};
use obelysk_shard::kernels::CommitKernels as _;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::registration::blank_input;
use std::path::Path;

fn repository_file(path: &str) -> Vec<u8> {
    std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)).unwrap()
}

fn register(sandbox: &TestHome, extra_args: &[&str]) -> crate::toy::RunOutput {
    sandbox.run(
        &[
            &["model", "register", "source", "--name", "toy"],
            extra_args,
        ]
        .concat(),
    )
}

fn home_with_toy(level: Security, trees: Trees) -> TestHome {
    let sandbox = TestHome::empty();
    // Longer rows than the toy's usual ones keep the stored proof small.
    let shape = toy::Shape {
        layers: 1,
        row_log: 12,
        ..toy::SMALL
    };
    let model = toy::model_with_shape(5, shape);
    model.save(&sandbox.path("source"), None).unwrap();
    let options = with_trees(trees).security(level);
    sandbox
        .register_with_sdk("source", "toy", options)
        .expect(0);
    sandbox
}

fn verified_bits(sandbox: &TestHome) -> f64 {
    let verdict = sandbox.run(&["verify", "p.obk", "--model", "toy", "--json"]);
    verdict.expect(0).json()["security_bits"].as_f64().unwrap()
}

#[test]
#[ignore = "long: proves without layer groups"]
fn proofs_reach_110_bits_in_every_mode() {
    let sandbox = home_with_toy(Security::Bits110, Trees::Joint);
    for mode in ["0", "1", "2"] {
        sandbox.prove(&["--ids", "1,2,3", "--mode", mode], "p.obk");
        assert!((110.0..111.0).contains(&verified_bits(&sandbox)), "{mode}");
    }
}

#[test]
#[ignore = "slow"]
fn proofs_reach_128_bits_with_the_same_bytes_on_a_cluster() {
    // The stored proof has separate trees.
    let sandbox = home_with_toy(Security::Bits128, Trees::Separate);
    let (_coordinator, address) = coordinator_with(&sandbox, &["--model", "toy"]);
    let _node = node(&sandbox, &token(&sandbox), &["--model", "toy"]);
    for mode in ["1", "2"] {
        // The searches for the seeds of these ids happen to be short.
        let args = ["--ids", "1,2,4", "--mode", mode];
        let local = sandbox.prove(&args, "p.obk");
        assert_eq!(verified_bits(&sandbox), 128.0);
        let on_cluster = [&args[..], &["--coordinator", &address]].concat();
        assert!(sandbox.prove(&on_cluster, "q.obk") == local, "{mode}");
    }
    assert!(sandbox.read("p.obk") == repository_file("tests/golden/stretched/proof.obk"));
    let refused = sandbox.run(&[
        "prove", "--model", "toy", "--ids", "1", "--mode", "0", "--out", "q.obk",
    ]);
    assert!(refused.expect(2).stderr.contains("use mode 1"));
}

#[test]
#[ignore = "slow"]
fn hidden_weights_are_stretched_in_proofs_and_links() {
    let sandbox = TestHome::empty();
    // Rows of this length need stretching for 110 bits, which grinds far less than 128.
    let mut model = toy::int16(&Int16Toy {
        layers: 1,
        hidden_weights: true,
        ..Int16Toy::default()
    });
    if let Descriptor::Int16(descriptor) = &mut model.descriptor {
        descriptor.row_log = 17;
    }
    model.save(&sandbox.path("source"), None).unwrap();
    register(&sandbox, &["--hidden", "--security", "110"]).expect(0);
    let shown = sandbox
        .run(&["model", "show", "toy", "--verbose"])
        .expect(0);
    assert!(shown.stdout.contains("stretched challenge"));
    sandbox
        .run(&["model", "renew", "toy", "--out", "link.obl"])
        .expect(0);
    let link = sandbox.run(&["model", "same", "link.old.obr", "toy", "link.obl", "--json"]);
    assert!(link.expect(0).json()["security_bits"].as_f64().unwrap() >= 110.0);
    sandbox.prove(&["--ids", "3,14", "--max-tokens", "1"], "p.obk");
    assert!(verified_bits(&sandbox) >= 110.0);
}

fn outline(name: &str) -> Descriptor {
    let config = validate::preset_config(&preset::named(name).unwrap());
    validate::default_outline(&ModelConfig::Decoder(config)).unwrap()
}

#[test]
fn a_level_out_of_reach_is_refused_with_the_possible_one() {
    // The source does not exist, so the refusal precedes all work.
    let args = ["--suite", "poseidon252", "--security", "128"];
    let refused = register(&TestHome::empty(), &args).expect(2).stderr;
    assert!(
        refused.contains("collisions: use --security 110"),
        "{refused}"
    );

    let config = validate::preset_config(&preset::named("llama3-70b").unwrap());
    let mut wide = config.clone();
    wide.heads *= 2;
    wide.width *= 2;
    let check =
        |config, level: Security, suite| level.check_config(&ModelConfig::Decoder(config), suite);
    check(config.clone(), Security::Bits128, Blake2s::ID).unwrap();
    check(config, Security::Bits110, Poseidon252::ID).unwrap();
    let refused = check(wide, Security::Bits128, Blake2s::ID)
        .unwrap_err()
        .to_string();
    assert!(
        refused.contains("2^40 hashes: use --security 110"),
        "{refused}"
    );
}

/// Returns a registration without weights, which suffices for circuits and budgets.
fn registration(descriptor: &Descriptor, level: Security, segments: usize) -> Registered {
    let is_hidden = descriptor.int16().is_some_and(|model| model.hidden_weights);
    Registered {
        descriptor: descriptor.clone(),
        roots: vec![Some([1; 32]); segments],
        segment_digests: Vec::new(),
        tables: None,
        security: level.parameters(descriptor, Blake2s::ID).unwrap(),
        manifest: [0; 32],
        epoch: is_hidden.then_some([0; 16]),
    }
}

/// Builds the embedding, the layer and the head of a model with one layer.
fn circuits(descriptor: &Descriptor, input: &PublicInput) -> [Circuit; 3] {
    [0, 1, 2].map(|segment| build(descriptor, &exp_tables(), input, segment).unwrap())
}

fn verifier_bits(model: &Registered, mode: Mode, circuits: &[Circuit]) -> f64 {
    let mut entries = soundness::budget(model, mode, circuits);
    if mode == Mode::Aggregated {
        entries.extend(soundness::opening_budget(
            model,
            Segments::new(&model.descriptor, 1),
        ));
    }
    soundness::minimum(&entries)
}

#[test]
fn any_division_into_sequences_reaches_the_level() {
    let descriptor = outline("gpt2");
    let models = [Security::Bits110, Security::Bits128].map(|l| registration(&descriptor, l, 14));
    let sampling = descriptor.logit_fraction().map(|_| Sampling {
        temperature: 900,
        seed: 1,
    });
    for lengths in [&[1][..], &[4; 1024], &[511, 1023, 1023, 1023, 516]] {
        let sequence = |&rows: &u32| Sequence {
            sampling,
            ..Sequence::greedy(1, rows)
        };
        let input = PublicInput {
            ids: vec![0; lengths.iter().map(|&rows| rows as usize + 1).sum()],
            sequences: lengths.iter().map(sequence).collect(),
            output: Vec::new(),
        };
        let circuits = circuits(&descriptor, &input);
        for mode in [Mode::Sequential, Mode::Forked, Mode::Aggregated] {
            assert!(verifier_bits(&models[0], mode, &circuits) >= 110.0);
        }
        for mode in [Mode::Forked, Mode::Aggregated] {
            assert_eq!(verifier_bits(&models[1], mode, &circuits), 128.0);
        }
    }
}

/// Merged layers of a short statement can have a larger circuit than any layer of the longest.
#[test]
fn merged_layers_reach_the_level() {
    let mut descriptor = toy::int16(&Int16Toy {
        layers: 8,
        ..Int16Toy::default()
    })
    .descriptor;
    if let Descriptor::Int16(model) = &mut descriptor {
        model.row_log = 12;
    }
    let groups = Groups::from_sizes([9, 1]).unwrap();
    let mut model = registration(&descriptor, Security::Bits100, 10)
        .with_blank_groups(&groups)
        .unwrap();
    for (level, bits) in [(Security::Bits110, 110.0), (Security::Bits128, 128.0)] {
        model.security = level.parameters_for(&model).unwrap().joint();
        for tokens in [1, 64, 192, 320] {
            let input = blank_input(&descriptor, tokens);
            let statement = Statement::for_registered_suite(&model, input, 2).unwrap();
            let layout = model.layout(statement.input.tokens());
            assert!(layout.spans().count() < 10, "{tokens}");
            for span in layout.spans() {
                let circuit = span_circuit(&model, &statement, span).unwrap().into_owned();
                assert!(
                    verifier_bits(&model, Mode::Aggregated, &[circuit]) >= bits,
                    "{tokens}"
                );
            }
        }
    }
}

#[test]
fn hidden_weights_with_long_rows_are_stretched_to_reach_110_bits() {
    let mut descriptor = toy::int16(&Int16Toy {
        layers: 1,
        hidden_weights: true,
        ..Int16Toy::default()
    })
    .descriptor;
    let circuits = circuits(&descriptor, &blank_input(&descriptor, 4096));
    for (row_log, is_stretched) in [(16, false), (17, true), (22, true)] {
        if let Descriptor::Int16(model) = &mut descriptor {
            model.row_log = row_log;
        }
        let model = registration(&descriptor, Security::Bits110, 3);
        assert_eq!(model.security.is_stretched, is_stretched, "{row_log}");
        assert!(verifier_bits(&model, Mode::Forked, &circuits) >= 110.0);
    }
}

/// Evaluates the formula of §8 on the cells of a row of its table, `L` to `g`.
fn formula(cells: &[String]) -> f64 {
    let number = |cell: &String| match (cell.strip_prefix("2^"), cell.strip_prefix("1/")) {
        (Some(exponent), _) => exponent.parse::<f64>().unwrap().exp2(),
        (_, Some(denominator)) => 1.0 / denominator.parse::<f64>().unwrap(),
        _ => cell.parse().unwrap(),
    };
    let numbers: Vec<f64> = cells.iter().map(number).collect();
    let [leaves, n, rate, v, d, k, s, f, g] = numbers[..] else {
        panic!("{cells:?}");
    };
    let q = 2_147_483_647f64.powi(4);
    let terms = [
        6.0 * leaves / (q * s.exp2()),
        v * (n + 5.0) / (q * f.exp2()),
        ((1.0 + rate) / 2.0).powf(k) / g.exp2(),
        d / q,
        (-128f64).exp2(),
    ];
    -terms.into_iter().fold(0.0, f64::max).log2()
}

/// Returns the cells `L` to `g` for a proof in mode 2, by the definitions in §8.
fn table_cells(model: &Registered, circuits: &[Circuit]) -> Vec<String> {
    let max = |size: fn(&Circuit) -> usize| circuits.iter().map(size).max().unwrap();
    let tree_log = max(Circuit::tree_log);
    let security = model.security;
    let mut v = row_vars(2 * model.roots.len());
    let mut d = max(item_count)
        .max(max(|c| c.products.len()))
        .max(64)
        .to_string();
    // The two highest bits are flags.
    let mut s = usize::from(security.g_seed % 64);
    if security.is_stretched {
        v = 1;
        d = "1/17".to_owned();
        s += tree_log;
    }
    vec![
        format!("2^{tree_log}"),
        format!("2^{}", model.opening().log_n()),
        format!("1/{}", 1 << model.descriptor.blowup_log()),
        v.to_string(),
        d,
        security.queries.to_string(),
        s.to_string(),
        security.g_fold.to_string(),
        security.g_query.to_string(),
    ]
}

/// Returns a preset's registration with the default groups, rows and rate, but without weights.
fn default_registration(name: &str, level: Security) -> Registered {
    let mut descriptor = outline(name);
    let layers = preset::named(name).unwrap().layers as usize;
    let choice = groups::choose(&descriptor, layers, None).unwrap();
    let Descriptor::Int16(decoder) = &mut descriptor else {
        unreachable!()
    };
    decoder.layers = vec![decoder.layers[0].clone(); layers];
    decoder.blowup_log = choice.blowup_log;
    // At 128 bits, registration keeps the outline's rows.
    if level != Security::Bits128 {
        decoder.row_log = choice.row_log;
    }
    let mut model = registration(&descriptor, Security::Bits100, layers + 2)
        .with_blank_groups(&choice.groups)
        .unwrap();
    model.security = level.parameters_for(&model).unwrap().joint();
    model
}

#[test]
#[ignore = "slow: builds the circuits of large presets"]
fn worked_table_follows_from_the_formula() {
    let mut table = String::new();
    for name in ["smollm2", "llama3-8b", "llama3-70b"] {
        let descriptor = outline(name);
        let circuits = circuits(&descriptor, &blank_input(&descriptor, 4096));
        for (label, level) in [
            (100, Security::Bits100),
            (110, Security::Bits110),
            (128, Security::Bits128),
        ] {
            let model = default_registration(name, level);
            let cells = table_cells(&model, &circuits);
            let bits = formula(&cells);
            assert!(bits >= f64::from(label), "{name}: {cells:?}");
            table += &format!("| {name} | {label} | {} | {bits:.1} |\n", cells.join(" | "));
            // Each change makes another term the largest, and the verifier must report that term.
            let changes: [fn(&mut SecurityParams); 5] = [
                |_| (),
                |security| security.g_seed -= 7,
                |security| security.g_fold = 0,
                |security| security.queries -= 20,
                |security| {
                    security.queries = 1024;
                    security.g_fold = 40;
                    security.g_seed += if security.is_stretched { 0 } else { 16 };
                },
            ];
            for change in changes {
                let mut model = model.clone();
                change(&mut model.security);
                let cells = table_cells(&model, &circuits);
                let reported = verifier_bits(&model, Mode::Aggregated, &circuits);
                assert!(
                    (reported - formula(&cells)).abs() < 0.001,
                    "{reported}: {cells:?}"
                );
            }
        }
    }
    let document = String::from_utf8(repository_file("docs/specification/soundness.md")).unwrap();
    assert!(document.contains(&table), "the table should be:\n{table}");
}

#[test]
fn a_stretched_challenge_depends_on_17_hashes_per_degree() {
    let start = Transcript::<Blake2s>::new("t");
    for (degree, hashes) in [(1, 85), (5, 85), (100, 1700)] {
        let mut expected = start.clone();
        expected.draw("x");
        let mut sum = [0; 32];
        for index in 0..hashes {
            let hash = Blake2s::stream(expected.state(), index);
            (0..32).for_each(|byte| sum[byte] ^= hash[byte]);
        }
        expected.absorb_bytes("stretch", &sum);
        let mut single = start.clone().with_stretching(true);
        let mut many = single.clone();
        let challenge = single.draw_with_degree("x", degree);
        assert_eq!(many.draw_many("x", degree)[0], challenge);
        assert_eq!([single.state(), many.state()], [expected.state(); 2]);
        assert_ne!(challenge, start.clone().draw("x"));
    }
}

/// The stored proof of 128 bits, parsed.
struct Stretched {
    model: Registered,
    statement: Statement,
    proof: Proof,
}

impl Stretched {
    fn read() -> Self {
        let model = Registered::read(&repository_file("tests/golden/stretched/registered.obr"));
        let model = model.unwrap();
        let bytes = repository_file("tests/golden/stretched/proof.obk");
        let reader = &mut Reader::new(&bytes);
        let header = Header::read(reader).unwrap();
        let input = open_statement::<Blake2s>(&model, &header).unwrap().0.input;
        let statement = Statement::new::<Blake2s>(&model, input, header.mode).unwrap();
        let params = model.opening();
        let mut segments = Vec::new();
        let mut rows = Vec::new();
        for circuit in &statement.circuits {
            segments.push(read_segment(reader, circuit, &params, Mode::Aggregated).unwrap());
            rows.extend(
                opening_shape(circuit, &params)
                    .oracles
                    .iter()
                    .map(|o| o.rows),
            );
        }
        let opening = Some(CombinedProof::read(reader, &params, &rows).unwrap());
        let proof = Proof {
            header,
            segments,
            opening,
        };
        let stretched = Self {
            model,
            statement,
            proof,
        };
        assert_eq!(stretched.verdict(), Ok(128.0));
        stretched
    }

    fn verdict(&self) -> Result<f64, VerifyError> {
        obelysk_protocol::verifier::parsed::verify::<Blake2s>(&self.model, &self.proof)
            .map(|a| a.security_bits)
    }

    fn boundaries(&self, index: usize) -> SegmentBoundaries<'_> {
        SegmentBoundaries::select(&self.proof.header.boundaries, 1, index)
    }
}

/// Returns the nonces of a prover who saves half of the work: one for a search that is declared one
/// bit shorter, and one that is only short of the last bit, if the first candidate is.
fn cheaper_nonces(transcript: &Transcript<Blake2s>, bits: u32) -> Vec<u64> {
    let prefix: Digest = transcript.pow_prefix(bits);
    let nonces = [transcript.pow_prefix(bits - 1), prefix]
        .map(|prefix| Simd::default().grind::<Blake2s>(&prefix, bits - 1));
    let is_invalid = |nonce: &u64| !pow_ok::<Blake2s>(&prefix, bits, *nonce);
    let invalid: Vec<u64> = nonces.into_iter().filter(is_invalid).collect();
    assert!(!invalid.is_empty());
    invalid
}

#[test]
fn forging_by_grinding_the_seed_for_a_smaller_tree_is_rejected() {
    let mut case = Stretched::read();
    let mut transcript = main_transcript::<Blake2s>(&case.model, &case.statement);
    absorb_roots(&mut transcript, &case.proof.header.roots);
    let tree_log = case.statement.circuits.iter().map(Circuit::tree_log).max();
    let bits = tree_log.unwrap() as u32 + 7;
    assert!(
        transcript
            .clone()
            .accept_pow(bits, case.proof.header.seed_nonce)
    );
    for nonce in cheaper_nonces(&transcript, bits) {
        case.proof.header.seed_nonce = nonce;
        assert_eq!(case.verdict(), Err(VerifyError::Grinding("the seed")));
    }
}

#[test]
fn forging_by_grinding_theta_like_a_fold_is_rejected() {
    let case = Stretched::read();
    let Stretched {
        model,
        statement,
        proof,
    } = &case;
    let (_, mut joined, seed) = open_statement::<Blake2s>(model, &proof.header).unwrap();
    let mut reduced = Vec::new();
    for (index, circuit) in statement.circuits.iter().enumerate() {
        let instance = SegmentInstance::new(index, circuit, proof.header.roots[index]);
        let seeds = ForkSeeds::new(seed);
        let segment = &proof.segments[index];
        let boundaries = case.boundaries(index);
        let fork =
            verify_segment::<Blake2s>(model, statement, seeds, instance, boundaries, segment);
        let fork = fork.unwrap();
        absorb_closing(&mut joined, &fork.digest);
        reduced.extend(fork.reduced);
    }

    // Replay the aggregated opening up to the last nonce of θ, after which a fold would fail
    // instead.
    let mut opening = proof.opening.clone().unwrap();
    let coordinates = opening.theta_nonces.len();
    let mut transcript = joined.clone();
    absorb_all(&mut transcript, &model.opening(), reduced.len());
    transcript.draw_many(label::DELTA, coordinates);
    for poly in &opening.joint {
        transcript.absorb_felts(label::JOINT_POLY, &poly.0);
        transcript.draw(label::ZETA);
    }
    transcript.absorb_felts(label::VALUES, &opening.values);
    let bits = model.opening().g_fold + row_vars(coordinates);
    assert!(bits > model.opening().g_fold);
    for &nonce in &opening.theta_nonces[..coordinates - 1] {
        assert!(transcript.accept_pow(bits, nonce));
        transcript.draw(label::THETA);
    }
    let plain = &mut joined.clone().with_stretching(false);
    let verdict = verify_aggregated(plain, model, &reduced, &opening);
    assert!(matches!(verdict, Err(VerifyError::Input(_))), "{verdict:?}");
    for nonce in cheaper_nonces(&transcript, bits) {
        opening.theta_nonces[coordinates - 1] = nonce;
        let expected = OpeningError::Pow { step: label::THETA }.to_string();
        let verdict = verify_aggregated(&mut joined.clone(), model, &reduced, &opening);
        assert_eq!(verdict, Err(VerifyError::Opening(expected)));
    }
}

#[test]
fn a_segment_verifies_only_in_a_stretched_fork() {
    let case = Stretched::read();
    let Stretched {
        model,
        statement,
        proof,
    } = &case;
    let seed = open_statement::<Blake2s>(model, &proof.header).unwrap().2;
    let circuit = &statement.circuits[1];
    let input =
        input_for_segment::<Blake2s>(model, statement, &seed, 1, circuit, case.boundaries(1));
    let segment = &proof.segments[1];
    let plain = segment_fork::<Blake2s>(&seed, statement, 1);
    assert_eq!(
        verify_claims(&mut plain.clone(), &input, &segment.claims),
        Err(VerifyError::Lookups)
    );
    let claims = verify_claims(
        &mut plain.clone().with_stretching(true),
        &input,
        &segment.claims,
    );
    let instance = SegmentInstance::new(1, circuit, proof.header.roots[1]);
    let verdict = obelysk_protocol::verifier::ungrouped::verify_segment_opening(
        model,
        statement,
        plain,
        instance,
        claims.unwrap(),
        &segment.opening,
    );
    assert!(matches!(verdict, Err(VerifyError::Input(_))), "{verdict:?}");
}

#[test]
fn stretching_has_one_encoding_and_is_part_of_the_model_id() {
    let mut case = Stretched::read();
    let bytes = case.model.write();
    let without_trailer = bytes.strip_suffix(b"STR1").unwrap();
    assert!(Registered::read(&[without_trailer, b"STR2"].concat()).is_err());
    // Byte 10 holds the seed's grinding bits.
    let mut flagged = without_trailer.to_vec();
    flagged[10] |= 0x80;
    assert!(Registered::read(&flagged).is_err());
    case.model = Registered::read(without_trailer).unwrap();
    assert!(matches!(
        case.verdict(),
        Err(VerifyError::Statement {
            field: "model id",
            ..
        })
    ));
}
