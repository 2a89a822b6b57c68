//! Tests proofs of given completions, log-probabilities, top-k and top-p, through the command line
//! and the SDK.

use crate::toy::{RunOutput, TestHome};
use obelysk_protocol::verifier::aggregate::{verify_registered, verify_sampled};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_sdk::{
    GivenCompletion, Model, Request, Tolerance, Truncation, Verifier, Warning, sampling,
};
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};

/// An int16 decoder with a tokenizer and the one-witness section.
const MODEL: &str = "format-3/home/models/sections";

fn golden(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../tests/golden")
        .join(path)
}

/// Returns a home folder with a copy of a golden model in `model`.
pub fn home_with(model: &str) -> TestHome {
    let home = TestHome::empty();
    fs::create_dir(home.path("model")).unwrap();
    for entry in fs::read_dir(golden(model)).unwrap().map(Result::unwrap) {
        fs::copy(entry.path(), home.path("model").join(entry.file_name())).unwrap();
    }
    home
}

/// Runs a command line, whose words have no spaces, on the model.
pub fn run(home: &TestHome, line: &str) -> RunOutput {
    home.run(
        &line
            .split(' ')
            .chain(["--model", "model"])
            .collect::<Vec<_>>(),
    )
}

#[track_caller]
pub fn assert_says(output: &RunOutput, text: &str) {
    assert!(
        output.stdout.contains(text) || output.stderr.contains(text),
        "{}{}",
        output.stdout,
        output.stderr
    );
}

#[test]
fn a_served_answer_passes_only_with_the_callers_tolerance() {
    let home = home_with(MODEL);
    let own = run(
        &home,
        "prove --prompt Hi --max-tokens 3 --ids-out own.json --out own.obk --json",
    )
    .expect(0)
    .json();
    assert_eq!(own["scores"], Value::Null);
    run(
        &home,
        "prove --prompt Hi --completion-ids own.json --out given.obk",
    )
    .expect(0);
    assert!(home.read("own.obk") == home.read("given.obk"));

    let scored = run(
        &home,
        "score --prompt Hi --continuation a --logprobs 2 --json",
    )
    .expect(0)
    .json();
    let top = &scored["scores"][0]["tokens"][0]["top"];
    home.write(
        "reply.json",
        format!("\u{feff}[\r\n  {}\r\n]\r\n", top[1][0]).as_bytes(),
    );
    let proved = run(
        &home,
        "prove --prompt Hi --completion-ids reply.json --out p.obk --json",
    )
    .expect(0)
    .json();
    let least = proved["scores"][0]["least_tolerance"].as_f64().unwrap();
    assert_says(
        &run(&home, "verify p.obk").expect(1),
        &format!("the least tolerance that admits it is {least}"),
    );
    run(
        &home,
        &format!("verify p.obk --tolerance {}", least - 0.001),
    )
    .expect(1);
    run(&home, "verify p.obk --scored").expect(1);
    let accepted = run(&home, &format!("verify p.obk --tolerance {least}")).expect(0);
    for text in [
        &format!("accepted within tolerance {least}: "),
        "0 of 1",
        "where the model prefers",
        "steer all later text",
    ] {
        assert_says(&accepted, text);
    }
    let verdict = run(&home, "verify p.obk --tolerance 10 --json")
        .expect(0)
        .json();
    assert_eq!(verdict["scores"], proved["scores"]);
    assert_eq!(verdict["scores"][0]["tokens"][0]["choice"], top[0][0]);
    for tolerance in ["-1", "NaN", "inf", "11", "one"] {
        assert_says(
            &run(&home, &format!("verify p.obk --tolerance {tolerance}")).expect(2),
            "from 0 to 10",
        );
    }
    assert_says(
        &run(&home, "inspect p.obk").expect(0),
        "differences of logits at 1 token",
    );
    let registered = Registered::read(&home.read("model/registered.obr")).unwrap();
    for verify in [verify_registered, verify_sampled] {
        assert!(
            verify(&registered, &home.read("p.obk"))
                .unwrap_err()
                .to_string()
                .contains("contracts")
        );
    }
}

#[test]
fn golden_proofs_are_reproduced_alone_and_on_a_cluster() {
    let home = home_with(MODEL);
    fs::copy(golden("lists-1/served.jsonl"), home.path("served.jsonl")).unwrap();
    let stored = fs::read(golden("lists-1/scored-2.obk")).unwrap();
    let flags = "--batch served.jsonl --temperature 0.8 --seed 5 --logprobs 2";
    for nodes in [0, 1] {
        run(
            &home,
            &format!("prove {flags} --mode 2 --nodes {nodes} --out p.obk"),
        )
        .expect(0);
        assert!(home.read("p.obk") == stored);
    }
    let verdict = run(
        &home,
        "verify p.obk --temperature 0.8 --seed 5 --scored --json",
    )
    .expect(0)
    .json();
    assert_eq!(verdict["scored"], json!([0, 1]));

    let flags = "--temperature 1.5 --seed 5 --top-k 5 --top-p 0.9";
    run(
        &home,
        &format!("prove --prompt Hi --max-tokens 4 {flags} --mode 0 --out p.obk"),
    )
    .expect(0);
    let verdict = run(&home, &format!("verify p.obk {flags} --json"))
        .expect(0)
        .json();
    let digest = fs::read_to_string(golden("lists-1/truncated-0.digest")).unwrap();
    assert_eq!(verdict["digest"], digest.trim());
    assert_eq!(verdict["uncompared_seeds"], json!([]));
    assert_says(
        &run(&home, "verify p.obk --temperature 1.5 --seed 5").expect(1),
        "--top-k 5 --top-p 0.9",
    );
    run(
        &home,
        "verify p.obk --temperature 1.5 --seed 5 --top-k 6 --top-p 0.9",
    )
    .expect(1);
    assert_says(
        &run(&home, "verify p.obk --sampled").expect(1),
        "--top-k 5 --top-p 0.9",
    );
}

#[test]
fn a_scored_text_is_never_taken_for_the_models_answer() {
    let home = home_with(MODEL);
    let scored = run(
        &home,
        "score --prompt Hi --continuation ab --continuation cd --out p.obk --json",
    )
    .expect(0)
    .json();
    run(&home, "verify p.obk").expect(1);
    let accepted = run(&home, "verify p.obk --scored").expect(0);
    for text in [
        "accepted as scored text, not as the model's answer",
        "perplexity",
        "likeliest",
    ] {
        assert_says(&accepted, text);
    }
    let verdict = run(&home, "verify p.obk --scored --json").expect(0).json();
    assert_eq!(
        (&verdict["scores"], &verdict["likeliest"]),
        (&scored["scores"], &scored["likeliest"])
    );
    let logprob = |index: usize| verdict["scores"][index]["logprob"].as_f64().unwrap();
    assert_eq!(
        verdict["likeliest"][0]["sequence"],
        usize::from(logprob(1) > logprob(0))
    );

    // The first continuation reads "ab".
    run(&home, "verify p.obk --scored --completion a").expect(1);
    run(
        &home,
        "verify p.obk --scored --completion a --stop x --stop b",
    )
    .expect(0);
    run(&home, "verify p.obk --scored --completion ab --stop x").expect(0);
    run(&home, "verify p.obk --scored --completion ab --stop b").expect(1);
    run(&home, "verify p.obk --scored --completion a --stop x").expect(1);
}

#[test]
#[ignore = "slow"]
fn a_prover_cannot_choose_the_likeliest_continuation() {
    let home = home_with(MODEL);
    let honest = "--prompt Hi --continuation ab --continuation c";
    let scored = run(&home, &format!("score {honest} --out p.obk --json"))
        .expect(0)
        .json();
    let verify = |flags: &str| {
        run(
            &home,
            format!("verify p.obk --scored --json {flags}").trim(),
        )
    };
    let checked = verify(honest).expect(0);
    assert_eq!(checked.json()["likeliest"], scored["likeliest"]);
    assert!(!checked.stdout.contains("chose the candidates"));
    assert_says(&verify("").expect(0), "chose the candidates");
    assert_says(
        &verify(&format!("{honest} --continuation d")).expect(1),
        "scores 2 texts",
    );

    // The rival gets an end token, tokens that its text does not have, or another prompt.
    let rival = &scored["scores"][1]["tokens"][0]["id"];
    for (prompt, ids) in [
        ("Hi", json!([rival, 1])),
        ("Hi", json!([rival, 258])),
        ("Ho", json!([rival])),
    ] {
        let lines = [
            json!({ "prompt": "Hi", "continuations": ["ab"] }),
            json!({ "prompt": prompt, "completion_ids": ids }),
        ];
        home.write(
            "batch.jsonl",
            format!("{}\n{}\n", lines[0], lines[1]).as_bytes(),
        );
        run(&home, "score --batch batch.jsonl --out p.obk").expect(0);
        assert_eq!(verify("").expect(0).json()["likeliest"], json!([]), "{ids}");
        assert_says(&verify(honest).expect(1), "sequence 1 is not");
    }
}

#[test]
fn unsuitable_models_and_completions_are_refused_with_their_cause() {
    for (model, cause) in [
        ("d021971/home/models/hidden", "hidden weights"),
        ("b880065/home/models/decoder", "int16 decoder"),
    ] {
        let home = home_with(model);
        home.write("reply.json", b"[3]");
        assert_says(
            &run(
                &home,
                "prove --ids 1,2 --completion-ids reply.json --out p.obk",
            )
            .expect(2),
            cause,
        );
        assert_says(
            &run(
                &home,
                "prove --ids 1,2 --max-tokens 1 --logprobs 1 --out p.obk",
            )
            .expect(2),
            cause,
        );
    }
    let home = home_with(MODEL);
    for (reply, cause) in [
        ("[]", "no tokens"),
        ("[99999]", "outside the vocabulary"),
        ("[1]\n[2]", "--batch"),
        ("[-1]", "not a list of token ids"),
    ] {
        home.write("reply.json", reply.as_bytes());
        assert_says(
            &run(
                &home,
                "prove --ids 1,2 --completion-ids reply.json --out p.obk",
            )
            .expect(2),
            cause,
        );
    }
    home.write(
        "mixed.jsonl",
        b"{\"ids\": [1], \"completion_ids\": [2]}\n{\"ids\": [1]}\n",
    );
    assert_says(
        &run(&home, "prove --batch mixed.jsonl --out p.obk").expect(2),
        "line 2 has no",
    );
    assert_says(
        &run(
            &home,
            "prove --ids 1 --temperature 1 --top-k 32769 --out p.obk",
        )
        .expect(2),
        "from 0 to 32768",
    );
    assert_says(
        &run(&home, "prove --ids 1 --temperature 0 --top-k 5 --out p.obk").expect(2),
        "above 0",
    );
    assert!(!home.path("p.obk").exists());
}

#[test]
fn the_library_proves_the_scores_that_it_measured() {
    let home = home_with(MODEL);
    let model = Model::open(home.path("model")).unwrap();
    let sampling = sampling(1.0, 7).unwrap();
    let truncation = Truncation::new(Some(64), Some(0.95)).unwrap();
    let request = Request::new("Hi")
        .max_tokens(2)
        .sampled(sampling)
        .truncated(truncation)
        .logprobs(Some(2));
    let own = model.generate(&request).unwrap();
    let prompt = own.prompt_ids().to_vec();
    let top = &own.scores()[0].tokens()[0].top;
    let given = |id| GivenCompletion::new(prompt.clone(), vec![id]);
    let batch = model
        .score(&[
            GivenCompletion::new(prompt.clone(), own.completion_ids().to_vec())
                .sampled(Some(sampling))
                .truncated(truncation)
                .logprobs(Some(2)),
            given(top[1].id),
            given(top[63].id),
        ])
        .unwrap();
    assert_eq!(batch.scores()[0], own.scores()[0]);
    let proof = model.prove(&batch).unwrap();

    // One answer of a batch is verified although another exceeds the tolerance.
    let tolerance = batch.scores()[1].least_tolerance().unwrap();
    let second = Verifier::new(&model)
        .allow(obelysk_sdk::WarningCode::ALL)
        .sequence(1)
        .only_selected_sequence(true);
    let verified = second.clone().tolerance(tolerance).verify(&proof).unwrap();
    assert_eq!(verified.scores(), batch.scores());
    for warning in [
        Warning::UncomparedSeeds(vec![0]),
        Warning::Tolerance(tolerance),
        Warning::Scored(vec![2]),
    ] {
        assert!(verified.verdict().warnings().contains(&warning));
    }
    assert!(
        second
            .clone()
            .sequence(2)
            .tolerance(tolerance)
            .verify(&proof)
            .is_err()
    );
    // A completion whose ids are compared must be within the tolerance, selected or not.
    let completions = [
        own.completion_ids().to_vec(),
        vec![top[1].id],
        vec![top[63].id],
    ];
    let all_compared = second.clone().completion_ids(completions.to_vec());
    let rejection = all_compared
        .tolerance(tolerance)
        .verify(&proof)
        .unwrap_err();
    assert!(rejection.to_string().contains("tolerance"), "{rejection}");
    assert!(second.tolerance(Tolerance::EXACT).verify(&proof).is_err());
}

#[test]
#[ignore = "slow"]
fn a_benchmark_is_proved_in_parts_resumed_and_verified_against_its_questions() {
    let home = home_with(MODEL);
    let question =
        |prompt: &str, choices: &[&str]| json!({ "prompt": prompt, "continuations": choices });
    let write =
        |name: &str, lines: &[&Value]| home.write(name, json!(lines).to_string().as_bytes());
    let first = question("Hi", &["a", "b", "c"]);
    // It has the first one's prompt, but is ranked on its own.
    let second = question("Hi", &["d", "e"]);
    let text = json!("Hey");
    write("q.json", &[&first, &second, &text]);
    let score = "score --batch q.json --out set --proof-tokens 6 --json";
    let scored = run(&home, score).expect(0).json();
    assert_eq!(scored["proofs"], 3);
    let verify = || run(&home, "verify set --batch q.json --json");
    let questions = verify().expect(0).json()["questions"].take();
    assert_eq!(questions, scored["questions"]);

    // One proof of everything has the same values.
    let whole = run(&home, "score --batch q.json --out p.obk --json")
        .expect(0)
        .json();
    let logprob = |index: usize| whole["scores"][index]["logprob"].as_f64().unwrap();
    assert_eq!(questions[0]["logprobs"], json!([0, 1, 2].map(logprob)));
    assert_eq!(
        questions[1]["likeliest"],
        usize::from(logprob(4) > logprob(3))
    );
    assert_eq!(questions[2]["likeliest"], Value::Null);
    assert_says(
        &run(&home, "verify p.obk --batch q.json").expect(0),
        "line 3",
    );

    let rival = question("Hi", &["a", "b", "c", "x"]);
    for (lines, reason) in [
        (&[&first, &second, &text, &text][..], "end before line 4"),
        (&[&first, &second], "goes on after"),
        (&[&second, &first, &text], "sequence 0 is not the next text"),
        (&[&rival, &second, &text], "which is on line 1"),
        (
            &[&first, &second, &question("He", &["y"])],
            "which is on line 3",
        ),
    ] {
        write("other.json", lines);
        assert_says(
            &run(&home, "verify set --batch other.json").expect(1),
            reason,
        );
    }
    assert_says(
        &run(&home, "score --batch other.json --out set").expect(2),
        "another --out",
    );
    for flags in ["--top-k 2", "--completion a", "--seed 1"] {
        run(&home, &format!("verify set --batch q.json {flags}")).expect(2);
    }
    run(
        &home,
        &format!("verify set --batch q.json --model-id {:064}", 0),
    )
    .expect(1);

    let middle = home.read("set/000001.obk");
    home.write("set/000001.obk", &middle[..middle.len() - 1]);
    assert_eq!(verify().expect(1).json()["questions"], Value::Null);
    fs::remove_file(home.path("set/000001.obk")).unwrap();
    assert_says(&verify().expect(1), "end before line 1");
    let resumed = run(&home, score).expect(0);
    assert_eq!(resumed.stderr.matches("kept set/").count(), 2);
    assert_eq!(home.read("set/000001.obk"), middle);
}

#[test]
fn a_benchmark_with_a_bad_line_is_refused_before_any_proof() {
    let home = home_with(MODEL);
    home.write(
        "q.json",
        br#"["Hi", {"prompt": "Hi", "continuations": []}]"#,
    );
    assert_says(
        &run(&home, "score --batch q.json --out set/").expect(2),
        "request 2",
    );
    assert!(!home.path("set").exists());
}
