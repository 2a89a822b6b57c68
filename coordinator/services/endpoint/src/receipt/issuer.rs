//! Collects the answers of one response while they are sent, and signs its receipt.

use super::{Api, DeliveredAnswer, End, FORMAT, Receipt, SignedAnswer, digest};
use crate::answers::{AnswerRecorder, Chunk};
use crate::id::ProofId;
use crate::request::Request;
use crate::response::ResponseBuilder;
use crate::tools::CallRules;
use obelysk_protocol::transcript::Digest;
use serde_json::{Value, json};

/// Builds the receipt of one response.
pub struct ReceiptIssuer {
    recorder: AnswerRecorder,
    receipt: Receipt,
    call_rules: Option<CallRules>,
    /// The generated answers, in the order of their indices.
    open_answers: Vec<OpenAnswer>,
}

struct OpenAnswer {
    id: ProofId,
    /// The text that the client has been sent.
    text: String,
}

impl ReceiptIssuer {
    /// Starts the receipt for `request`, which was parsed from `body`.
    pub fn new(
        recorder: &AnswerRecorder,
        api: Api,
        model_id: Digest,
        body: &Value,
        request: &Request,
    ) -> Self {
        Self {
            recorder: recorder.clone(),
            receipt: Receipt {
                format: FORMAT.to_owned(),
                api,
                id: String::new(),
                created: 0,
                model_id,
                request: digest(body),
                ignored: request.ignored.clone(),
                answers: Vec::new(),
            },
            call_rules: request.call_rules.clone(),
            open_answers: Vec::new(),
        }
    }

    /// Announces the next generated answer, whose text begins with `echo`.
    pub fn open(&mut self, id: ProofId, echo: &str) {
        self.open_answers.push(OpenAnswer {
            id,
            text: echo.to_owned(),
        });
    }

    /// Records a chunk that is sent to the client.
    pub fn push(&mut self, index: usize, chunk: &Chunk) {
        let Some(open) = self.open_answers.get_mut(index) else {
            return;
        };
        let end = match chunk {
            Chunk::Text { text, .. } => return open.text.push_str(text),
            Chunk::End { finish, .. } => End::of(finish),
            Chunk::Failed(_) => End::Error,
        };
        let id = open.id;
        let answer =
            DeliveredAnswer::of_text(self.receipt.api, self.call_rules.as_ref(), &open.text, end);
        self.add(index, id, &answer);
    }

    /// Adds a whole answer. One that failed before it was logged is left out.
    pub fn add(&mut self, index: usize, id: ProofId, answer: &DeliveredAnswer) {
        let answers = &mut self.receipt.answers;
        if let Some(entry) = self.recorder.proofs.entry(id)
            && let Some(root) = self.recorder.log.root_after(entry.number)
            && let Err(position) = answers.binary_search_by_key(&index, |signed| signed.index)
        {
            let signed = SignedAnswer {
                index,
                digest: answer.digest(),
                entry: entry.number,
                leaf: entry.hash,
                root,
            };
            answers.insert(position, signed);
        }
    }

    /// Returns the signed receipt, or `None` if no answer was logged.
    pub fn sign(&mut self, response: &ResponseBuilder) -> Option<Value> {
        self.receipt.answers.first()?;
        response.id_digits().clone_into(&mut self.receipt.id);
        self.receipt.created = response.created();
        let signature = self
            .recorder
            .log
            .signer()
            .sign_text(&self.receipt.signed_message());
        let mut receipt = json!(self.receipt);
        receipt["signature"] = json!(hex::encode(signature));
        Some(receipt)
    }
}
