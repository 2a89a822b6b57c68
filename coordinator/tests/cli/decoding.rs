//! Tests min-p, penalties, biases and constraints through the command line and the SDK.

use crate::gaps::{assert_says, home_with, run};
use crate::toy::TestHome;
use obelysk_sdk::error::RequestError;
use obelysk_sdk::{
    Constraint, Decoding, DecodingOption, Error, GivenCompletion, Model, Rejection, Request,
    Verifier, WarningCode, sampling,
};
use serde_json::{Value, json};

/// An int16 decoder with a tokenizer and layer groups.
const MODEL: &str = "c9cbc35e/home/models/grouped";
const SAMPLED: &str = "--temperature 1.5 --seed 5";
/// Each option, and the same with another value.
const OPTIONS: [[&str; 2]; 9] = [
    ["--top-k 5", "--top-k 6"],
    ["--top-p 0.9", "--top-p 0.91"],
    ["--min-p 0.05", "--min-p 0.050001"],
    ["--repetition-penalty 1.3", "--repetition-penalty 1.2"],
    ["--presence-penalty -0.5", "--presence-penalty 0.5"],
    ["--frequency-penalty 0.25", "--frequency-penalty -0.25"],
    ["--logit-bias 70=-100", "--logit-bias 71=-100"],
    ["--logit-bias 72=1.5", "--logit-bias 72=1"],
    // Every text of the first pattern also matches the second.
    ["--regex [a-k]{3}", "--regex [a-z]{3}"],
];

fn json_of(home: &TestHome, line: &str) -> Value {
    run(home, &format!("{line} --json")).expect(0).json()
}

/// Returns the token ids of the only completion.
fn completion_ids(result: &Value) -> &[Value] {
    let prompt_tokens = result["sequences"][0][0].as_u64().unwrap() as usize;
    &result["ids"].as_array().unwrap()[prompt_tokens..]
}

fn has_warning(verdict: &Value, code: &str) -> bool {
    let codes = verdict["warning_codes"].as_array().unwrap();
    codes.contains(&json!(code))
}

#[test]
#[ignore = "slow"]
fn all_options_together_verify_only_if_the_caller_names_each() {
    let home = home_with(MODEL);
    let options = OPTIONS.map(|[own, _]| own);
    let flags = format!("{SAMPLED} {}", options.join(" "));
    let prove = format!("prove --prompt Hi {flags} --logprobs 2");
    let proved = run(&home, &format!("{prove} --ids-out ids.json --out p.obk")).expect(0);

    // The command that `prove` prints works as it is.
    let (_, advice) = proved.stdout.rsplit_once("obelysk ").unwrap();
    let advice = advice.replace('\'', "");
    let accepted = home.run(&Vec::from_iter(advice.split_whitespace()));
    let accepted = accepted.expect(0);
    let inspected = run(&home, "inspect p.obk").expect(0);
    for output in [&proved, &accepted, &inspected] {
        assert_says(
            output,
            "top_k 5, top_p 0.9, min_p 0.05, repetition_penalty 1.3, presence_penalty -0.5, \
             frequency_penalty 0.25, logit_bias 70=-100 72=1.5, constrained",
        );
    }
    let verdict = json_of(&home, &format!("verify p.obk --prompt Hi --ended {flags}"));
    let decoding = json!([{
        "top_k": 5, "top_p": 0.9, "min_p": 0.05, "repetition_penalty": 1.3,
        "presence_penalty": -0.5, "frequency_penalty": 0.25,
        "logit_bias": { "70": -100.0, "72": 1.5 }, "constrained": true,
    }]);
    let generated = json_of(&home, &format!("generate --prompt Hi {flags}"));
    for result in [&verdict, &generated, &json_of(&home, "inspect p.obk")] {
        assert_eq!(result["decoding"], decoding);
        assert_eq!(result["ids"], verdict["ids"]);
    }
    for option in DecodingOption::ALL {
        assert!(decoding[0][option.name()].is_number(), "{option:?}");
    }
    for code in ["uncompared_masks", "uncompared_decoding", "server_seed"] {
        assert!(!has_warning(&verdict, code), "{verdict}");
    }
    let text = verdict["texts"][0]["completion"].as_str().unwrap();
    let letters = text.chars().take_while(|it| ('a'..='k').contains(it));
    assert_eq!(letters.count(), 3, "{text}");

    for (index, [_, changed]) in OPTIONS.into_iter().enumerate() {
        let mut others = options.to_vec();
        others.remove(index);
        let omitted = format!("verify p.obk {SAMPLED} {}", others.join(" "));
        run(&home, &omitted).expect(1);
        run(&home, &format!("{omitted} {changed}")).expect(1);
    }
    run(
        &home,
        &format!("verify p.obk {}", flags.replace("seed 5", "seed 6")),
    )
    .expect(1);

    for other_way in ["--nodes 2", "--completion-ids ids.json"] {
        run(&home, &format!("{prove} {other_way} --out same.obk")).expect(0);
        assert!(home.read("same.obk") == home.read("p.obk"), "{other_way}");
    }
    let compressed = run(&home, "compress p.obk --out small.obk").expect(2);
    assert_says(&compressed, "plain exact answers");
}

#[test]
fn a_bias_dictates_an_answer_so_it_is_rejected_unless_it_is_named() {
    let home = home_with(MODEL);
    let request = "--ids 5,6 --max-tokens 3 --ignore-eos";
    let plain = json_of(&home, &format!("prove {request} --out plain.obk"));
    assert_eq!(plain["decoding"], json!([{}]));
    let first = &completion_ids(&plain)[0];
    let banned = json_of(
        &home,
        &format!("generate {request} --logit-bias {first}=-100"),
    );
    assert!(!completion_ids(&banned).contains(first));

    let bias = "--logit-bias 70=100";
    let dictated = json_of(&home, &format!("prove {request} {bias} --out p.obk"));
    assert_eq!(completion_ids(&dictated), [70; 3]);
    for lenient in ["", " --sampled --scored --tolerance 4"] {
        let rejected = run(&home, &format!("verify p.obk{lenient}")).expect(1);
        assert_says(&rejected, &format!("accept it with {bias}"));
    }
    run(&home, &format!("verify p.obk {bias}")).expect(0);
    run(&home, &format!("verify plain.obk {bias}")).expect(1);
    run(&home, "verify plain.obk --regex .*").expect(1);

    // No tolerance applies to an answer with a bias.
    home.write("ids.json", b"[70, 71]");
    let given = format!("prove --ids 5,6 --completion-ids ids.json {bias} --out x.obk");
    assert_says(&run(&home, &given).expect(2), "own answers");
}

#[test]
fn a_constraint_alone_needs_no_layer_groups_and_must_be_the_verifiers_own() {
    let home = home_with("format-3/home/models/sections");
    let schema = br#"{"type": "integer", "minimum": 100, "maximum": 999}"#;
    home.write("schema.json", schema);
    home.write("wider.json", br#"{"type": "integer"}"#);
    let is_number: fn(&str) -> bool = |text| {
        let digits = text.trim_start().chars().take_while(char::is_ascii_digit);
        digits.count() == 3
    };
    let is_choice: fn(&str) -> bool = |text| text.starts_with("yes") || text.starts_with("-1");
    for (own, wider, is_valid) in [
        ("--schema schema.json", "--schema wider.json", is_number),
        (
            "--one-of yes --one-of -1",
            "--one-of yes --one-of -1 --one-of no",
            is_choice,
        ),
    ] {
        let proved = json_of(&home, &format!("prove --prompt Hi {own} --out p.obk"));
        let text = proved["texts"][0]["completion"].as_str().unwrap();
        assert!(is_valid(text), "{text}");
        let verdict = json_of(&home, &format!("verify p.obk --ended {own}"));
        assert_eq!(verdict["decoding"], json!([{ "constrained": true }]));
        assert!(!has_warning(&verdict, "uncompared_masks"), "{verdict}");
        assert_says(&run(&home, "verify p.obk").expect(1), "--schema");
        let rejected = run(&home, &format!("verify p.obk {wider}")).expect(1);
        assert_says(&rejected, "under the constraint given");
    }
}

#[test]
fn options_that_cannot_work_are_refused_with_the_reason() {
    let refused = |home: &TestHome, line: &str, reason: &str| {
        assert_says(&run(home, line).expect(2), reason);
        assert!(!home.path("p.obk").exists());
    };
    let prove = "prove --ids 1,2 --max-tokens 1 --out p.obk";
    let penalty = "--presence-penalty 1";
    for (model, reason) in [
        ("d021971/home/models/hidden", "hidden weights"),
        ("joint-1/home/models/contract", "a penalty"),
        ("b880065/home/models/decoder", "--weights int16"),
        ("b880065/home/models/encoder", "is an encoder"),
    ] {
        let home = home_with(model);
        for flags in [penalty, "--one-of a"] {
            refused(&home, &format!("{prove} {flags}"), reason);
        }
    }
    let home = home_with("format-3/home/models/sections");
    for flags in [penalty, "--one-of a --logprobs 1"] {
        refused(&home, &format!("{prove} {flags}"), "layer groups");
    }
    let home = home_with(MODEL);
    home.write("bad.json", b"{");
    for (flags, reason) in [
        ("--presence-penalty 2.5", "from -2 to 2"),
        ("--repetition-penalty nan", "from 0.1 to 10"),
        ("--temperature 0 --min-p 0.1", "above 0"),
        ("--logit-bias 70", "a token id and a number"),
        ("--logit-bias 70=1 --logit-bias 70=2", "twice"),
        ("--logit-bias 99999=1", "this model's ids"),
        ("--schema bad.json", "not JSON"),
        ("--regex (", "constraint cannot be applied"),
        ("--regex a --one-of a", "cannot be used with"),
        ("--regex a --ignore-eos", "remove --ignore-eos"),
        ("--regex a --for starknet", "could not be submitted"),
    ] {
        refused(&home, &format!("{prove} {flags}"), reason);
    }
    for flags in [penalty, "--regex a"] {
        refused(
            &home,
            &format!("generate --ids 1 --log state {flags}"),
            "--log",
        );
        // These take their expectations from a file, so a flag would not be compared.
        for other in ["--batch q.json", "--prompt-from q.json --response r.json"] {
            let line = format!("verify p.obk {other} {flags}");
            refused(&home, &line, "cannot be used with");
        }
    }
}

#[test]
fn the_library_compares_the_decoding_and_the_masks_of_each_answer() {
    let home = home_with(MODEL);
    let model = Model::open(home.path("model")).unwrap();
    let decoding = Decoding::new(Some(sampling(1.0, 7).unwrap()))
        .with_option(DecodingOption::FrequencyPenalty, 2.0)
        .unwrap();
    let letters = Constraint::regex("[a-z]{4}").unwrap();
    let request = Request::batch([("Hi".into(), 2), ("Once".into(), 8)])
        .decoding(decoding.clone())
        .constraint(letters.clone());
    let answers = model.generate(&request).unwrap();
    let proof = model.prove(&answers).unwrap();
    let mut prover = obelysk_sdk::Home::at(home.path("home"))
        .unwrap()
        .prover(obelysk_sdk::DeviceChoice::Cpu)
        .unwrap();
    let unmeasured = prover.complete(&model, &request).unwrap();
    assert!(unmeasured.scores().is_empty());
    assert!(model.prove(&unmeasured).unwrap().bytes() == proof.bytes());

    let verifier = Verifier::new(&model)
        .allow(obelysk_sdk::WarningCode::ALL)
        .decoding(decoding.clone());
    let constrained = verifier.clone().constraint(letters.clone());
    let warns_of_masks = |verifier: &Verifier<'_>, proof: &[u8]| {
        let verified = verifier.verify(proof).unwrap();
        (verified.warning_codes()).contains(&WarningCode::UNCOMPARED_MASKS)
    };
    assert_eq!(
        constrained.verify(&proof).unwrap().scores(),
        answers.scores()
    );
    let first = constrained.clone().prompt("Hi");
    assert!(!warns_of_masks(&first, proof.bytes()));
    assert!(matches!(verifier.verify(&proof), Err(Error::Rejected(_))));

    // The second answer of this proof has another constraint.
    let yes = Constraint::one_of(["yes"]).unwrap();
    let other = model.generate(&request.constraint(yes.clone())).unwrap();
    let mut given = Vec::new();
    for (answer, constraint) in [(&answers, &letters), (&other, &yes)] {
        let ids = answer.completion_ids().to_vec();
        let one = GivenCompletion::new(answer.prompt_ids().to_vec(), ids).decoded(decoding.clone());
        assert!(matches!(
            model.constrain(vec![one.clone()], &Constraint::regex("[0-9]+").unwrap()),
            Err(Error::Request(RequestError::Constraint(_)))
        ));
        given.extend(model.constrain(vec![one], constraint).unwrap());
    }
    let mixed = model.prove(&model.score(&given).unwrap()).unwrap();
    assert!(warns_of_masks(&first, mixed.bytes()));
    assert!(matches!(
        constrained.verify(&mixed),
        Err(Error::Rejected(Rejection::Constraint(1)))
    ));
}
