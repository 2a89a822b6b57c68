//! Tests continued proofs through the command line and the SDK: steps, cuts, checkpoints and refusals.

use crate::endpoint::Server;
use crate::gaps::{assert_says, home_with, run};
use crate::seeds::{copy_private_folder, golden_path};
use crate::stand_in::stand_in;
use crate::toy::{RunOutput, TestHome};
use obelysk_protocol::circuit::lists::MAX_LONG_MASKED_TOKENS;
use obelysk_protocol::verifier::{Checkpoint, needed_checkpoint};
use obelysk_sdk::error::RequestError;
use obelysk_sdk::{
    Constraint, Decoding, DeviceChoice, Error, Home, Model, Parent, Proof, ProveOptions, Rejection,
    Request, ResponseOptions, ResponseVerifier, Verifier,
};
use obelysk_test_models::tiny::{self, Family, Options};
use obelysk_test_support::http::{MockServer, Response};
use serde_json::{Value, json};

/// An int16 decoder with a tokenizer and layer groups.
const MODEL: &str = "c9cbc35e/home/models/grouped";
const SHORT: &str = "--max-tokens 2 --ignore-eos";

fn json_of(home: &TestHome, line: &str) -> Value {
    run(home, &format!("{line} --json")).expect(0).json()
}

fn rejection(home: &TestHome, line: &str) -> Value {
    run(home, &format!("{line} --json")).expect(1).json()
}

/// Returns `--ids` with the first tokens of an earlier result, followed by others.
fn ids_after(earlier: &Value, shared: usize, new: &[u32]) -> String {
    let shared = earlier["ids"].as_array().unwrap()[..shared].iter();
    let ids = shared
        .map(Value::to_string)
        .chain(new.iter().map(u32::to_string));
    format!("--ids {}", ids.collect::<Vec<_>>().join(","))
}

/// Runs the command that `prove` printed.
fn follow_advice(home: &TestHome, proved: &RunOutput) -> RunOutput {
    let (_, advice) = proved.stdout.rsplit_once("obelysk ").unwrap();
    home.run(&Vec::from_iter(advice.split_whitespace()))
}

#[test]
#[ignore = "slow"]
fn steps_and_branches_verify_from_earlier_proofs_or_from_a_checkpoint() {
    let home = home_with(MODEL);
    let first = "--ids 9,8,7,6 --temperature 1 --seed 3 --continuable";
    let a = json_of(&home, &format!("prove {first} {SHORT} --out a.obk"));
    assert_eq!([&a["inherited_tokens"], &a["new_tokens"]], [0, 5]);
    assert!(
        a["why_not_inherited"]
            .as_str()
            .unwrap()
            .contains("first step")
    );
    let prompt = ids_after(&a, 6, &[20, 21]);
    let b = json_of(
        &home,
        &format!("prove {prompt} {SHORT} --continue a.obk --out b.obk"),
    );
    assert_eq!([&b["inherited_tokens"], &b["new_tokens"]], [5, 4]);
    assert_eq!(b["why_not_inherited"], Value::Null);
    assert_eq!(
        b["ids"],
        json_of(&home, &format!("generate {prompt} {SHORT}"))["ids"]
    );

    // The first answer is sampled and the second is not, so only the last one meets the options.
    let verdict = json_of(&home, "verify a.obk b.obk --save-checkpoint b.obc");
    for key in ["ids", "sequences", "checkpoint", "inherited_tokens"] {
        assert_eq!(verdict[key], b[key], "{key}");
    }
    assert_eq!(verdict["trusted_checkpoints"], json!([]));
    assert_eq!(
        json_of(&home, "inspect b.obc")["checkpoint"],
        b["checkpoint"]
    );
    let inspected = json_of(&home, "inspect b.obk");
    assert_eq!(inspected["parent"], a["checkpoint"]);
    assert_eq!(inspected["ids"], b["ids"]);
    home.write("first.json", b"[9,8,7,6]");
    let wrong = "verify a.obk b.obk --prompt-ids first.json --save-checkpoint no.obc";
    assert_says(&run(&home, wrong).expect(1), "different token ids");
    assert!(!home.path("no.obc").exists());

    let prompt = ids_after(&b, 7, &[30, 31]);
    let branch = format!("prove {prompt} {SHORT} --continue b.obc --out c.obk");
    let branch = run(&home, &branch).expect(0);
    assert_says(&branch, "7 of the earlier 9 tokens");
    let b_id = b["checkpoint"].as_str().unwrap();
    let accepted = follow_advice(&home, &branch).expect(0);
    assert_says(&accepted, &format!("rests on         checkpoint {b_id}"));
    let pinned = "verify c.obk --checkpoint b.obc --checkpoint-id";
    run(&home, &format!("{pinned} {b_id}")).expect(0);
    let other = run(&home, &format!("{pinned} {}", "0".repeat(64)));
    assert_says(&other.expect(2), "no --checkpoint-id names");
    // A proof and its checkpoint are the same parent.
    run(
        &home,
        &format!("prove {prompt} {SHORT} --continue b.obk --out same.obk"),
    )
    .expect(0);
    assert!(home.read("same.obk") == home.read("c.obk"));
    // New nodes restore the parent's keys and values.
    let on_nodes = format!("prove {prompt} {SHORT} --continue b.obc --nodes 2 --out nodes.obk");
    assert_eq!(json_of(&home, &on_nodes)["inherited_tokens"], 7);
    assert!(home.read("nodes.obk") == home.read("c.obk"));
    // The parent need not be the file just before.
    let accepted = run(&home, "verify a.obk b.obk a.obk c.obk").expect(0);
    assert_says(
        &accepted,
        "b.obk: valid as a parent; its answer was not checked",
    );
    assert_eq!(accepted.stdout.matches("\ncompletion ").count(), 1);
    assert!(!accepted.stdout.contains("rests on"));

    // A stored checkpoint is named even if another proof lies between it and the last one.
    json_of(&home, "verify a.obk --sampled --save-checkpoint a.obc");
    let verdict = json_of(&home, "verify b.obk c.obk --checkpoint a.obc");
    assert_eq!(verdict["trusted_checkpoints"], json!([a["checkpoint"]]));
    let verdict = json_of(&home, "verify c.obk --checkpoint a.obc --checkpoint b.obc");
    assert_eq!(verdict["trusted_checkpoints"], json!([b_id]));

    for (files, needed) in [
        ("c.obk", &b),
        ("c.obk --checkpoint a.obc", &b),
        ("b.obk a.obk c.obk", &a),
    ] {
        let verdict = rejection(&home, &format!("verify {files}"));
        assert_eq!(verdict["needed_checkpoint"], needed["checkpoint"]);
        let reason = verdict["reason"].as_str().unwrap();
        assert!(reason.contains(needed["checkpoint"].as_str().unwrap()));
        assert!(reason.contains("--checkpoint"), "{reason}");
    }
    for name in ["a.obk", "a.obc"] {
        let mut bytes = home.read(name);
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        home.write(&format!("bad-{name}"), &bytes);
    }
    // An invalid earlier proof is a rejection even if the last one does not need it.
    let verdict = rejection(&home, "verify bad-a.obk b.obk --checkpoint a.obc");
    assert!(
        verdict["reason"]
            .as_str()
            .unwrap()
            .starts_with("bad-a.obk: ")
    );
    let damaged = run(&home, "verify b.obk --checkpoint bad-a.obc").expect(2);
    assert_says(&damaged, "damaged");

    let unrelated = format!("prove --ids 4,8,7 {SHORT} --continue b.obk --out d.obk");
    let unrelated = run(&home, &unrelated).expect(0);
    assert_says(
        &unrelated,
        "nothing, because the prompt and the earlier text differ",
    );
    assert_eq!(needed_checkpoint(&home.read("d.obk")), None);
    follow_advice(&home, &unrelated).expect(0);
}

#[test]
#[ignore = "slow"]
fn a_cut_answer_has_the_tokens_and_scores_of_the_uncut_one() {
    let home = home_with(MODEL);
    home.write("schema.json", br#"{"enum": ["abcd", "efgh", "ijkl"]}"#);
    let flags = "--schema schema.json --temperature 1.5 --seed 5 --presence-penalty 0.5 --top-k 5";
    let prove = format!("prove --prompt Hello {flags} --logprobs 2");
    let whole = json_of(
        &home,
        &format!("{prove} --ids-out ids.json --out whole.obk"),
    );
    assert_eq!([&whole["checkpoint"], &whole["links"]], [&Value::Null; 2]);
    let prove = format!("{prove} --continuable --link-tokens 4");
    let cut = json_of(&home, &format!("{prove} --out cut.obk"));
    let verdict = json_of(
        &home,
        &format!("verify cut.obk --prompt Hello --ended {flags}"),
    );
    let uncut = json_of(&home, &format!("verify whole.obk {flags}"));
    for key in [
        "ids",
        "sequences",
        "sampling",
        "decoding",
        "scores",
        "warnings",
    ] {
        assert_eq!(verdict[key], uncut[key], "{key}");
    }
    run(
        &home,
        &format!("verify cut.obk {}", flags.replace("0.5", "0.6")),
    )
    .expect(1);

    let inspected = json_of(&home, "inspect cut.obk");
    for key in ["ids", "sequences", "sampling", "decoding", "checkpoint"] {
        assert_eq!(inspected[key], verdict[key], "{key}");
    }
    let links = inspected["links"].as_array().unwrap();
    let column = |key: &str| Vec::from_iter(links.iter().map(|link| link[key].as_u64().unwrap()));
    assert_eq!(cut["links"], links.len());
    assert!(column("new_tokens").iter().all(|&tokens| tokens <= 4));
    let checked = column("checked_tokens");
    assert!(checked[0] == 0 && checked.iter().filter(|&&tokens| tokens > 0).count() > 1);
    assert_eq!(verdict["sequences"][0][1], checked.iter().sum::<u64>());
    assert_eq!(cut["proof_bytes"], column("bytes").iter().sum::<u64>());

    // Without its last link, the proof is that of an answer which is cut off.
    let proof = home.read("cut.obk");
    let last_bytes = *column("bytes").last().unwrap() as usize;
    home.write("short.obk", &proof[..proof.len() - last_bytes]);
    let shortened = run(&home, &format!("verify short.obk --ended {flags}")).expect(1);
    assert_says(&shortened, "cut off");

    run(
        &home,
        &format!("{prove} --completion-ids ids.json --out given.obk"),
    )
    .expect(0);
    assert!(home.read("given.obk") == proof);
}

#[test]
fn what_cannot_be_continued_is_refused_with_what_to_do_instead() {
    let home = home_with(MODEL);
    let prove = format!("prove --ids 9,8 {SHORT}");
    run(&home, &format!("{prove} --out whole.obk")).expect(0);
    let a = json_of(&home, &format!("{prove} --continuable --out a.obk"));
    let next = format!("{prove} --out no.obk");
    let model_id = Model::open(home.path("model")).unwrap().id();
    let write_checkpoint = |name, model_id| {
        let checkpoint = Checkpoint::claimed(model_id, &[9, 8], &[[1; 32], [2; 32]], None);
        home.write(name, &checkpoint.write());
    };
    write_checkpoint("false.obc", model_id);
    write_checkpoint("other.obc", [7; 32]);
    home.write("short.obk", &home.read("a.obk")[..60]);
    home.write("batch.txt", b"Hi\n");
    // This stands for a coordinator and a Starknet node, neither of which may get a request.
    let server = MockServer::start(|_| Response::new(503, ""));
    let url = server.url();
    let address = url.trim_start_matches("http://");
    for (line, remedy) in [
        (
            format!("{prove} --continuable --coordinator {address} --detach"),
            "remove --detach",
        ),
        (
            format!("{next} --continue a.obk --hide prompt"),
            "remove --hide",
        ),
        (
            format!("{next} --continuable --for starknet"),
            "remove --for",
        ),
        (format!("{next} --continuable --mode 1"), "remove --mode"),
        (format!("{next} --link-tokens 4"), "--continuable"),
        (format!("{next} --continue whole.obk"), "use --continuable"),
        (
            format!("{next} --continue short.obk"),
            "start again with --continuable",
        ),
        (format!("{next} --continue other.obc"), "give that model"),
        (
            format!("{next} --continue false.obc"),
            "prove its text again",
        ),
        (
            format!("{prove} --continue a.obk --out a.obk"),
            "choose another file",
        ),
        (
            "prove --batch batch.txt --continuable --out no.obk".into(),
            "instead of --batch",
        ),
        ("compress a.obk --out no.obk".into(), "without --continue"),
        (
            format!("submit a.obk --network devnet --rpc {url} --max-fee 1"),
            "without --continue",
        ),
        (
            "verify a.obk --save-checkpoint a.obk".into(),
            "choose another file",
        ),
        (
            "verify whole.obk --save-checkpoint no.obk".into(),
            "prove with --continuable",
        ),
        (
            "verify a.obk a.obk --batch batch.txt".into(),
            "one proof or one folder",
        ),
    ] {
        assert_says(&run(&home, &line).expect(2), remedy);
        assert!(!home.path("no.obk").exists(), "{line}");
    }
    assert!(server.requests().is_empty());
    assert_says(
        &run(&home, "verify whole.obk a.obk").expect(1),
        "on its own",
    );
    assert_eq!(
        json_of(&home, "verify a.obk")["checkpoint"],
        a["checkpoint"]
    );

    for (index, (model, remedy)) in [
        ("d021971/home/models/hidden", "without --hidden"),
        ("joint-1/home/models/contract", "prove each"),
        ("b880065/home/models/encoder", "prove each text on its own"),
        ("74861ab/home/models/drawn", "register the model again"),
    ]
    .into_iter()
    .enumerate()
    {
        let folder = format!("model-{index}");
        copy_private_folder(&golden_path(model), &home.path(&folder));
        let line = format!("{next} --continuable --model {folder}");
        assert_says(
            &home.run(&Vec::from_iter(line.split(' '))).expect(2),
            remedy,
        );
    }
}

#[test]
fn a_benchmark_proves_only_the_tokens_that_it_does_not_inherit() {
    let home = TestHome::empty();
    let bench = |flags: &str| {
        let line = format!("bench layer --shape 64,2,1,32,128 --inherited-tokens 70 {flags}");
        home.run(&Vec::from_iter(line.split(' ')))
    };
    let result = bench("--weights int16 --tokens 80 --json").expect(0).json();
    let row = &result["models"][0]["rows"][0];
    assert_eq!([&row["inherited_tokens"], &row["links"]], [70, 1]);
    assert!(row["proof_bytes"].as_u64() > Some(0));
    assert!(row["phases"][0]["fraction"].is_number(), "{row}");
    assert_says(
        &bench("--weights int8 --tokens 80").expect(2),
        "remove --weights int8",
    );
    assert_says(
        &bench("--weights int16 --tokens 70").expect(2),
        "must exceed",
    );
}

#[test]
fn a_response_verifies_from_earlier_proofs_or_from_a_checkpoint() {
    let home = home_with(MODEL);
    copy_private_folder(&golden_path(MODEL), &home.path("home/models/tiny"));
    let server = Server::start(&home, &["--prove", "requested"]);
    let request = json!({ "model": "tiny", "prompt": "Hello", "max_tokens": 2, "temperature": 0 });
    let response = server.post("/v1/completions", &[], &request);
    drop(server);
    home.write("request.json", request.to_string().as_bytes());
    home.write("response.json", response.body.as_bytes());
    let a = json_of(
        &home,
        "prove --prompt Help --max-tokens 2 --continuable --out a.obk",
    );
    let b = json_of(
        &home,
        "prove --prompt Hello --max-tokens 2 --continue a.obk --out b.obk",
    );

    let verify = "verify --prompt-from request.json --response response.json";
    let verdict = json_of(
        &home,
        &format!("{verify} a.obk b.obk --save-checkpoint b.obc"),
    );
    for key in ["checkpoint", "inherited_tokens"] {
        assert_eq!(verdict[key], b[key], "{key}");
    }
    assert_eq!(
        json_of(&home, "inspect b.obc")["checkpoint"],
        b["checkpoint"]
    );
    let verdict = rejection(&home, &format!("{verify} b.obk"));
    assert_eq!(verdict["needed_checkpoint"], a["checkpoint"]);
    json_of(&home, "verify a.obk --save-checkpoint a.obc");
    let verdict = json_of(&home, &format!("{verify} b.obk --checkpoint a.obc"));
    assert_eq!(verdict["trusted_checkpoints"], json!([a["checkpoint"]]));
    // A parent's own answer does not count, even if it is the response.
    run(&home, &format!("{verify} a.obk b.obk a.obk")).expect(1);

    // The SDK downloads the parent only until it has that checkpoint.
    let files = [home.read("a.obk"), home.read("b.obk")];
    let parent = json!({ "id": "prf_parent", "checkpoint": a["checkpoint"] });
    let chains = [
        json!({ "checkpoint": a["checkpoint"] }),
        json!({ "checkpoint": b["checkpoint"], "parent": parent }),
    ];
    let server = MockServer::start(move |request| {
        let index = usize::from(!request.target.contains("prf_parent"));
        let file = &files[index];
        let state = json!({
            "state": "proved", "continued": chains[index],
            "file_blake3": blake3::hash(file).to_string(), "file_bytes": file.len(),
        });
        if request.target.contains("proof.obk") {
            Response::new(200, file.clone())
        } else {
            Response::new(200, state.to_string())
        }
    });
    let mut options = ResponseOptions::default();
    options.continued_proofs = true;
    let verifier = ResponseVerifier::new(Model::open(home.path("model")).unwrap().id())
        .strict(obelysk_sdk::WarningCode::ALL)
        .files(home.path("model"))
        .server(&server.url())
        .options(options);
    let mut checkpoints = Vec::new();
    for _ in 0..2 {
        let verified = verifier.verify_from(request.to_string(), &response.body, &mut checkpoints);
        assert_eq!(
            b["inherited_tokens"],
            verified.unwrap().choices[0].inherited_tokens
        );
        assert_eq!(checkpoints.len(), 2);
    }
    let requests = server.requests();
    let downloads = requests
        .iter()
        .filter(|it| it.target.contains("prf_parent/proof.obk"));
    assert_eq!(downloads.count(), 1);
}

#[test]
fn a_prover_of_the_sdk_retains_the_states_of_its_last_step() {
    let home = home_with(MODEL);
    let model = Model::open(home.path("model")).unwrap();
    let sdk = Home::at(home.path("home")).unwrap();
    let mut prover = sdk.prover(DeviceChoice::Cpu).unwrap();
    let mut step = |prompt: &str, options: &ProveOptions| {
        let request = Request::new(prompt).max_tokens(2);
        let answer = prover.generate(&model, &request).unwrap();
        prover.prove(&model, &answer, options).unwrap()
    };
    let first = step("Hello", &ProveOptions::default().continuable(true));
    let options = ProveOptions::default().parent(first.checkpoint().unwrap());
    let [second, retry] = ["Help", "Helm"].map(|prompt| step(prompt, &options));
    let answer = model.generate(&Request::new("Helm").max_tokens(2)).unwrap();
    let from_file = ProveOptions::default().parent(Parent::read(&first).unwrap());
    let restored = model.prove_with(&answer, &from_file).unwrap();
    let has_restored = |proof: &Proof| proof.phases().iter().any(|it| it.name == "restore");
    assert_eq!(
        [&second, &retry, &restored].map(has_restored),
        [false, false, true]
    );
    assert!(restored.bytes() == retry.bytes());

    let verifier = Verifier::new(&model)
        .allow(obelysk_sdk::WarningCode::ALL)
        .prompt("Help");
    assert!(matches!(verifier.verify(&second), Err(Error::Rejected(_))));
    let parent = verifier.verify_parent(&first).unwrap();
    let verified = verifier
        .clone()
        .checkpoint(&parent)
        .verify(&second)
        .unwrap();
    assert_eq!(
        verified.checkpoint().unwrap().id(),
        second.checkpoint().unwrap().id()
    );
    assert!(verified.inherited_tokens() >= 3);
    assert_eq!(verified.inherited_tokens(), second.inherited_tokens());
    assert!(matches!(
        verifier.model_id([7; 32]).verify_parent(&first),
        Err(Error::Rejected(Rejection::ModelId { .. }))
    ));

    let batch = model.generate(&Request::batch([("A".into(), 1), ("B".into(), 1)]));
    assert!(matches!(
        model.prove_with(&batch.unwrap(), &options),
        Err(Error::Request(RequestError::NotContinuable(_)))
    ));
}

const LONG_ANSWER: usize = MAX_LONG_MASKED_TOKENS + 8;

/// Returns a home whose model has room for [`LONG_ANSWER`], and the ids that end its answers.
fn home_with_long_context() -> (TestHome, Vec<u32>) {
    let home = TestHome::empty();
    std::fs::create_dir(home.path("source")).unwrap();
    let options = Options {
        vocab: tiny::MIN_VOCAB,
        width: 32,
        heads: 1,
        kv_heads: 1,
        ffn: 32,
        layers: 1,
        positions: LONG_ANSWER + 8,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &home.path("source"), 1, &options).unwrap();
    home.write_short_texts("source");
    home.run(&["model", "register", "source", "--name", "model"])
        .expect(0);
    let model = Model::open(home.path("home/models/model")).unwrap();
    let end_tokens = model.text_decoder().eos_ids().to_vec();
    (home, end_tokens)
}

#[test]
fn only_a_long_answer_has_more_tokens_and_masks_than_one_proof() {
    let (home, end_tokens) = home_with_long_context();
    let model = Model::open(home.path("home/models/model")).unwrap();
    let bans = end_tokens.into_iter().map(|id| (id, -100.0));
    let request = Request::new("Hi")
        .max_tokens(LONG_ANSWER)
        .decoding(Decoding::default().with_logit_bias(bans).unwrap())
        .constraint(Constraint::regex("[a-k]+").unwrap());
    assert!(matches!(
        model.generate(&request),
        Err(Error::Request(RequestError::TooManyGenerated { .. }))
    ));
    let answer = model.generate(&request.long_answer(true)).unwrap();
    assert_eq!(answer.scores()[0].masks().len(), LONG_ANSWER);
    assert!(
        answer
            .completion()
            .chars()
            .all(|it| ('a'..='k').contains(&it))
    );
    assert!(model.prove(&answer).is_err());
}

#[test]
#[ignore = "long: proves more than 4,096 tokens"]
fn an_answer_with_more_tokens_and_masks_than_one_proof_is_proved_in_links() {
    let (home, end_tokens) = home_with_long_context();
    let bans = end_tokens
        .iter()
        .map(|id| format!(" --logit-bias {id}=-100"));
    let flags = format!("--prompt Hi --regex [a-k]+{}", bans.collect::<String>());
    let prove = format!("prove {flags} --max-tokens {LONG_ANSWER} --continuable --out p.obk");
    assert!(json_of(&home, &prove)["links"].as_u64() > Some(1));
    let verdict = json_of(&home, &format!("verify p.obk {flags}"));
    assert_eq!(verdict["sequences"][0][1], LONG_ANSWER);
}

#[test]
#[ignore = "slow: the stand-in GPU interprets a proof"]
fn a_gpu_continues_a_proof_with_the_bytes_of_the_cpu() {
    let Some(machine) = stand_in() else { return };
    let home = TestHome::empty();
    copy_private_folder(&golden_path(MODEL), &home.path("home/models/model"));
    home.reduce_grinding("model");
    run(
        &home,
        &format!("prove --ids 9,8,7 {SHORT} --continuable --out a.obk"),
    )
    .expect(0);
    let prove = format!("prove --ids 9,8,7,6 {SHORT} --continue a.obk");
    run(&home, &format!("{prove} --out cpu.obk")).expect(0);
    let line = format!("{prove} --model model --device cuda:0 --out gpu.obk");
    let (output, counts) = home.run_counted(&machine, &Vec::from_iter(line.split(' ')));
    let output = output.expect(0);
    assert!(!output.stderr.contains("on the CPU"), "{}", output.stderr);
    assert!(counts.get("kernel absorb_rows") > 0, "{counts:?}");
    assert!(home.read("gpu.obk") == home.read("cpu.obk"));
}
