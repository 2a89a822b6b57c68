//! Tests the public API on tiny models: registering, generating, proving and verifying.

#[path = "api/responses.rs"]
mod responses;

use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_sdk::error::{ExpectationError, RegistrationError, RequestError};
use obelysk_sdk::{
    DeviceChoice, Error, Event, HiddenParts, Home, Mode, Model, Prompt, ProveOptions,
    RegisterOptions, Rejection, Request, SamplingPolicy, Verified, Verifier, sampling,
};
use obelysk_test_models::tiny::{self, Family, Options};
use std::sync::{Arc, Mutex};
use tempfile::TempDir;

/// A temporary folder with a home folder and checkpoints.
struct Sandbox {
    folder: TempDir,
    home: Home,
}

impl Sandbox {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let home = Home::at(folder.path().join("home")).unwrap();
        Self { folder, home }
    }

    /// Registers a one-layer decoder whose weights follow from `seed`.
    fn register(&self, name: &str, seed: u64, options: &RegisterOptions) -> Result<Model, Error> {
        let source = self.folder.path().join(format!("source-{seed}"));
        std::fs::create_dir_all(&source).unwrap();
        let shape = Options {
            layers: 1,
            positions: 128,
            ..Options::for_family(Family::Llama)
        };
        tiny::write(Family::Llama, &source, seed, &shape).unwrap();
        // Short texts keep registration quick.
        std::fs::write(
            source.join("calibration.txt"),
            "Once upon a time there was a small model, which told a story.",
        )
        .unwrap();
        std::fs::write(
            source.join("eval.txt"),
            "The story was short, and it was about a small model.",
        )
        .unwrap();
        self.home.register(source.to_str().unwrap(), name, options)
    }

    fn register_tiny(&self) -> Model {
        self.register("tiny", 1, &RegisterOptions::default())
            .unwrap()
    }
}

fn request(prompt: impl Into<Prompt>) -> Request {
    Request::new(prompt).max_tokens(3).ignore_eos(true)
}

/// Returns the reason for a rejection, and panics on any other result.
#[track_caller]
fn expect_rejection(result: Result<Verified, Error>) -> Rejection {
    match result {
        Err(Error::Rejected(rejection)) => rejection,
        other => panic!("expected a rejection, got {other:?}"),
    }
}

#[test]
fn a_proof_is_accepted_only_for_its_prompt_completion_and_model() {
    let sandbox = Sandbox::new();
    let model = sandbox.register_tiny();
    let answer = model.generate(&request("Hello")).unwrap();
    let proof = model.prove(&answer).unwrap();
    let verifier = || {
        Verifier::new(&model)
            .prompt("Hello")
            .completion(answer.completion())
            .max_tokens(3)
    };
    let verified = verifier().model_id(model.id()).verify(&proof).unwrap();
    assert!(verified.security_bits() >= 96.0);
    assert_eq!(verified.warnings(), [""; 0]);
    assert_eq!(verified.texts()[0].prompt, "Hello");
    assert_eq!(
        verified.verdict().accepted().ids,
        [answer.prompt_ids(), answer.completion_ids()].concat()
    );

    assert!(matches!(
        expect_rejection(verifier().prompt("Hullo").verify(&proof)),
        Rejection::Prompt
    ));
    assert!(matches!(
        expect_rejection(verifier().prompt(Prompt::Ids(vec![7])).verify(&proof)),
        Rejection::Prompt
    ));
    assert!(matches!(
        expect_rejection(verifier().completion("no").verify(&proof)),
        Rejection::Completion
    ));
    assert!(matches!(
        expect_rejection(verifier().model_id([0; 32]).verify(&proof)),
        Rejection::ModelId { .. }
    ));
    let other = sandbox
        .register("other", 2, &RegisterOptions::default())
        .unwrap();
    assert!(matches!(
        expect_rejection(
            Verifier::new(&other)
                .allow(obelysk_sdk::WarningCode::ALL)
                .verify(&proof)
        ),
        Rejection::Proof(_)
    ));
    let mut damaged = proof.bytes().to_vec();
    damaged[proof.bytes().len() / 2] ^= 1;
    for bytes in [&damaged[..], &[]] {
        assert!(matches!(
            expect_rejection(verifier().verify(bytes)),
            Rejection::Proof(_)
        ));
    }

    let without_prompt = Verifier::new(&model)
        .allow(obelysk_sdk::WarningCode::ALL)
        .completion(answer.completion())
        .verify(&proof)
        .unwrap();
    assert!(without_prompt.warnings()[0].contains("its prompt is not"));
    assert!(matches!(
        Verifier::new(&model)
            .allow(obelysk_sdk::WarningCode::ALL)
            .text("Hello")
            .verify(&proof),
        Err(Error::Expectation(ExpectationError::TextForDecoder))
    ));
    assert!(matches!(
        other.prove(&answer),
        Err(Error::Request(RequestError::OtherModel))
    ));
}

#[test]
fn the_registration_alone_verifies_token_ids_but_not_texts() {
    let sandbox = Sandbox::new();
    let model = sandbox.register_tiny();
    let answer = model.generate(&request("Hello")).unwrap();
    let proof = model
        .prove_with(&answer, &ProveOptions::default().mode(Mode::Aggregated))
        .unwrap();
    let file = sandbox.folder.path().join("registered.obr");
    std::fs::copy(model.path().join("registered.obr"), &file).unwrap();
    let registration_only = Model::open(file).unwrap();
    let prompt = Prompt::Ids(answer.prompt_ids().to_vec());
    let verified = Verifier::new(&registration_only)
        .allow(obelysk_sdk::WarningCode::ALL)
        .prompt(prompt.clone())
        .completion_ids(vec![answer.completion_ids().to_vec()])
        .verify(&proof)
        .unwrap();
    assert!(verified.texts().is_empty() && !verified.warnings().is_empty());
    assert!(matches!(
        Verifier::new(&registration_only)
            .allow(obelysk_sdk::WarningCode::ALL)
            .prompt("Hello")
            .verify(&proof),
        Err(Error::Expectation(ExpectationError::NoTokenizer(_)))
    ));
    assert!(matches!(
        registration_only.generate(&request(prompt)),
        Err(Error::NoWeights(_))
    ));
}

#[test]
fn a_sampled_chat_needs_its_seed_or_gives_a_warning() {
    let sandbox = Sandbox::new();
    let model = sandbox.register_tiny();
    let chat = Prompt::chat(Some("Be brief"), "Hi");
    let parameters = sampling(0.7, 42).unwrap();
    let proof = model
        .prove(
            &model
                .generate(&request(chat.clone()).sampled(parameters))
                .unwrap(),
        )
        .unwrap();
    let verifier = || {
        Verifier::new(&model)
            .allow(obelysk_sdk::WarningCode::ALL)
            .prompt(chat.clone())
    };
    assert!(
        verifier()
            .sampled(parameters)
            .verify(&proof)
            .unwrap()
            .warnings()
            .is_empty()
    );
    expect_rejection(verifier().verify(&proof));
    expect_rejection(
        verifier()
            .sampled(sampling(0.7, 43).unwrap())
            .verify(&proof),
    );
    expect_rejection(verifier().sampled(parameters).prompt("Hi").verify(&proof));
    let any_seed = verifier()
        .sampling_policy(SamplingPolicy::Any)
        .verify(&proof)
        .unwrap();
    assert!(any_seed.warnings()[0].contains("the seed was not compared"));
    for (temperature, seed) in [(0.0, 1), (2.5, 1), (f64::NAN, 1), (1.0, u64::MAX)] {
        assert!(matches!(
            sampling(temperature, seed),
            Err(Error::Request(_))
        ));
    }
}

#[test]
fn hidden_text_is_compared_only_with_its_opening() {
    let sandbox = Sandbox::new();
    let model = sandbox
        .register("secret", 1, &RegisterOptions::default().hidden(true))
        .unwrap();
    let answer = model.generate(&request("Hello")).unwrap();
    let options = ProveOptions::default().hide(HiddenParts {
        prompt: true,
        completion: false,
    });
    let proof = model.prove_with(&answer, &options).unwrap();
    let verifier = Verifier::new(&model)
        .allow(obelysk_sdk::WarningCode::ALL)
        .prompt("Hello");
    assert!(matches!(
        expect_rejection(verifier.verify(&proof)),
        Rejection::Hidden("prompt")
    ));
    let warns = |verified: Verified| {
        verified
            .warnings()
            .iter()
            .any(|warning| warning.contains("tokens are hidden"))
    };
    let unopened = Verifier::new(&model)
        .allow(obelysk_sdk::WarningCode::ALL)
        .verify(&proof)
        .unwrap();
    assert!(unopened.clone().strict(&[]).is_err());
    let allowed = [obelysk_sdk::WarningCode::HIDDEN_PROMPT];
    assert!(warns(unopened.strict(&allowed).unwrap()));
    let verifier = verifier.opening(proof.opening().unwrap().clone());
    assert!(!warns(verifier.verify(&proof).unwrap()));
    let public = sandbox.register_tiny();
    let answer = public.generate(&request("Hello")).unwrap();
    assert!(matches!(
        public.prove_with(&answer, &options),
        Err(Error::Request(RequestError::HideWithPublicWeights))
    ));
}

#[test]
fn a_blank_user_message_is_an_error() {
    let sandbox = Sandbox::new();
    let result = sandbox
        .register_tiny()
        .generate(&request(Prompt::chat(None, " ")));
    assert!(matches!(
        result,
        Err(Error::Request(RequestError::EmptyPrompt))
    ));
}

#[test]
fn a_valid_proof_below_the_security_floor_is_rejected() {
    use obelysk_runtime::proving::job_bytes::JobSpec;
    use obelysk_runtime::proving::local_prover;
    use obelysk_runtime::{NodeBackend, NodeSuite};

    let folder = tempfile::tempdir().unwrap();
    let weights = obelysk_model::toy::model(1);
    weights.save(folder.path(), None).unwrap();
    let security = SecurityParams {
        queries: 4,
        ..SecurityParams::standard(2)
    };
    let registered = obelysk_shard::registration::register::<NodeSuite, _>(
        &NodeBackend::default(),
        &weights,
        security,
        [7; 32],
        folder.path(),
        &|_| (),
    )
    .unwrap();
    std::fs::write(folder.path().join("registered.obr"), registered.write()).unwrap();
    let opened =
        obelysk_runtime::models::model_folder::ModelFolder::open_any(folder.path()).unwrap();
    let input = obelysk_shard::registration::blank_input(&registered.descriptor, 3);
    let spec = JobSpec::new(opened.id, Mode::Forked as u8, input.ids, input.sequences);
    let (proof, _) = local_prover::load(&opened, Vec::new())
        .unwrap()
        .prove(&spec, &|_, _, _| ())
        .unwrap();
    let reason = expect_rejection(
        Verifier::new(&Model::open(folder.path()).unwrap())
            .allow(obelysk_sdk::WarningCode::ALL)
            .verify(proof.write()),
    );
    assert!(reason.to_string().contains("bits"), "{reason}");
}

#[test]
fn progress_is_reported_and_mistakes_have_their_own_errors() {
    let stages = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&stages);
    let mut sandbox = Sandbox::new();
    sandbox.home = sandbox.home.on_event(move |event| {
        if let Event::Progress { stage, .. } = event {
            recorded.lock().unwrap().push(stage.to_owned());
        }
    });
    let model = sandbox.register_tiny();
    assert!(
        stages
            .lock()
            .unwrap()
            .iter()
            .any(|stage| stage == "calibrating")
    );
    assert_eq!(sandbox.home.open("tiny").unwrap().id(), model.id());
    assert!(matches!(
        sandbox.register("tiny", 2, &RegisterOptions::default()),
        Err(Error::Registration(RegistrationError::NameTaken { .. }))
    ));
    for (name, expected) in [
        ("tinny", Some("tiny")),
        ("smolm2", Some("smollm2")),
        ("zzz", None),
    ] {
        let error = sandbox.home.open(name).unwrap_err();
        assert!(
            matches!(&error, Error::UnknownModel { suggestion, .. } if suggestion.as_deref() == expected),
            "{error}"
        );
    }
    assert!(matches!(
        model.generate(&request(" ")),
        Err(Error::Request(RequestError::EmptyPrompt))
    ));
    assert!(matches!(
        model.generate(&request("Hi").max_tokens(500)),
        Err(Error::Request(RequestError::ContextExceeded { .. }))
    ));
    assert!(matches!(
        model.encoder_input("Hi"),
        Err(Error::Request(RequestError::NotAnEncoder))
    ));
}

#[test]
fn a_prover_refuses_and_plans_without_using_up_a_proof() {
    let sandbox = Sandbox::new();
    let hidden = RegisterOptions::default().hidden(true);
    let model = sandbox.register("tiny", 1, &hidden).unwrap();
    let before = model.proofs_left().unwrap();
    let mut prover = sandbox.home.prover(DeviceChoice::Cpu).unwrap();
    let options = ProveOptions::default().hide(HiddenParts {
        prompt: true,
        completion: false,
    });
    assert!(matches!(
        prover.check(&model, &options, true),
        Err(Error::Request(RequestError::HideSampledPrompt))
    ));
    assert!(matches!(
        prover.generate(&model, &Request::batch([])),
        Err(Error::Request(RequestError::EmptyPrompt))
    ));
    let mode = prover.check(&model, &options, false).unwrap();
    let answer = prover.generate(&model, &request("Hi")).unwrap();
    assert_eq!(prover.plan(&model, &answer, &options).unwrap().mode(), mode);
    assert_eq!(model.proofs_left(), Some(before));
    assert!(matches!(
        prover.split(Some(2)),
        Err(Error::Request(RequestError::TooFewGpus { .. }))
    ));
}
