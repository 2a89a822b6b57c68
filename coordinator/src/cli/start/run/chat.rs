//! Runs a conversation from the terminal or a piped file, reading one message per line until the
//! input ends. All answers must fit into one proof together.

use super::answers::{self, Answer};
use super::args::Step;
use super::steps::Run;
use crate::cli::common::exit::Failure;
use crate::cli::common::output::heartbeat;
use obelysk_endpoint::SamplingJson;
use obelysk_net::identity::write_private;
use obelysk_runtime::models::model_folder::ModelFolder;
use serde_json::{Value, json};
use std::io::{BufRead as _, IsTerminal as _, Write as _};

/// File with the conversation so far, from which an interrupted run resumes.
const CONVERSATION_FILE: &str = "conversation.json";
/// Batch file with the request that is currently being answered.
const REQUEST_FILE: &str = "question.jsonl";

/// Answers messages until the input ends or no further answer fits into one proof.
///
/// # Errors
/// Fails if the model does not support chat or the input contains no message.
pub(crate) fn converse(run: &mut Run<'_>, model: &ModelFolder) -> Result<Vec<Answer>, Failure> {
    let conversation_path = run.path(CONVERSATION_FILE);
    // A row is one token position that passes through the model. All answers share the rows of one
    // proof.
    let max_rows = model.registered.descriptor.max_tokens();
    let mut history = if conversation_path.exists() {
        answers::read(&conversation_path)?
    } else {
        Vec::new()
    };
    let system = run
        .args
        .system
        .iter()
        .map(|text| json!({ "role": "system", "content": text }));
    let mut messages: Vec<Value> = match history.last() {
        Some(last) => last
            .asked
            .as_array()
            .cloned()
            .unwrap_or_default()
            .into_iter()
            .chain([assistant_message(last)])
            .collect(),
        None => system.collect(),
    };
    let is_interactive = std::io::stdin().is_terminal();
    if is_interactive {
        run.reporter
            .note("type a message; Ctrl-D ends the conversation and proves the answers");
        messages.iter().for_each(|message| {
            run.reporter.note(&format!(
                "{}: {}",
                text(&message["role"]),
                text(&message["content"])
            ))
        });
    }
    let max_answers = model.registered.descriptor.max_sequences();
    loop {
        if history.len() >= max_answers {
            run.reporter.note(&format!(
                "one proof of this model holds {max_answers} answers: the conversation ends here"
            ));
            break;
        }
        let waiting_for_input = heartbeat::pause();
        if is_interactive {
            let _ = write!(std::io::stderr(), "> ");
        }
        let mut bytes = Vec::new();
        if std::io::stdin().lock().read_until(b'\n', &mut bytes)? == 0 {
            break;
        }
        drop(waiting_for_input);
        let line = obelysk_files::decode_text(&bytes)
            .map_err(|_| Failure::input("a message on standard input is not UTF-8"))?;
        let line = line.trim();
        if line.is_empty() {
            continue;
        }
        messages.push(json!({ "role": "user", "content": line }));
        // The whole conversation uses one seed, because its answers could not be proved together
        // otherwise.
        let first_sampling = history
            .first()
            .and_then(|first_sampling| first_sampling.sampling);
        match generate_answer(run, &messages, first_sampling) {
            Ok(answer)
                if history.iter().map(Answer::rows).sum::<usize>() + answer.rows() <= max_rows =>
            {
                run.reporter.report_answer(&answer.text);
                messages.push(assistant_message(&answer));
                history.push(answer);
                answers::write(&conversation_path, &history)?;
            }
            Ok(_) => {
                run.reporter.note(&format!(
                    "one proof of this model holds {max_rows} tokens: the conversation ends \
                     before this message"
                ));
                break;
            }
            Err(failure) if history.is_empty() => return Err(failure),
            Err(failure) => {
                run.reporter.note(&format!(
                    "the conversation ends before this message: {}",
                    failure.error
                ));
                break;
            }
        }
    }
    if history.is_empty() {
        return Err(Failure::input(
            "the input has no messages: write one message per line, or give --prompt",
        ));
    }
    Ok(history)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn assistant_message(answer: &Answer) -> Value {
    json!({ "role": "assistant", "content": answer.text })
}

/// Generates the model's next message.
fn generate_answer(
    run: &mut Run<'_>,
    messages: &[Value],
    sampling: Option<SamplingJson>,
) -> Result<Answer, Failure> {
    let request_path = run.path(REQUEST_FILE);
    write_private(
        &request_path,
        format!("{}\n", json!({ "messages": messages })).as_bytes(),
    )?;
    let name = run.model.name.clone();
    let max_tokens = run.args.max_tokens.to_string();
    let argv = [
        "generate",
        "--model",
        &name,
        "--max-tokens",
        &max_tokens,
        "--batch",
    ]
    .map(Into::into);
    let argv = [
        &argv[..],
        &[request_path.into_os_string()],
        &run.sampling_flags(sampling),
        &run.generation_args()?,
    ]
    .concat();
    let out = run.reporter.quiet_out();
    let output = run.run_subcommand_with(Step::Inference, &argv, &out, false)?;
    Answer::from_generate_output(&output, json!(messages))
}
