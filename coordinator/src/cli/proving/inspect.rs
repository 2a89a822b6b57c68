//! Implements `obelysk inspect`, which prints a proof file's header and the sizes of its parts
//! without verifying the proof. Each layer group has the claims of its spans, which are listed as
//! segments, and one *aggregated opening*.

use super::decoding::DecodingReport;
use super::texts::sampling_params;
use super::verify::{MAX_PROOF_BYTES, model_of_proof};
use super::{hidden_text, inspect_chain};
use crate::cli::args::InspectArgs;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::{Home, read_bounded};
use crate::cli::common::output::{Out, format_size, hex, plural};
use crate::cli::stored;
use obelysk_gates::compressed::{CompressedProof, is_compressed, skip_to_header};
use obelysk_protocol::circuit::Circuit;
use obelysk_protocol::circuit::lists::{self, SequenceLists};
use obelysk_protocol::circuit::padded::{Class, announced_class};
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite as _, Poseidon252};
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::bytes::{BytesError, Reader};
use obelysk_protocol::verifier::continued::is_continued;
use obelysk_protocol::verifier::groups::{Group, SpanProof, span_circuit};
use obelysk_protocol::verifier::opening::{CombinedProof, read_masked_all};
use obelysk_protocol::verifier::proof::{Header, SegmentProof, opening_shape, write_claims};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::ungrouped::write_segment;
use obelysk_runtime::models::model_folder::ModelFolder;
use serde::Serialize;
use serde_json::json;

/// The first bytes of a checkpoint's file.
const CHECKPOINT_MAGIC: &[u8] = b"OBKK";
/// The name of the format that new models have.
pub(crate) const LAYER_GROUPS: &str = "layer groups";

/// Names the hash suite with this id, as `--suite` does.
pub(crate) fn suite_name(id: u8) -> String {
    match id {
        Blake2s::ID => "blake2s".to_owned(),
        Poseidon252::ID => "poseidon252".to_owned(),
        _ => format!("unknown ({id})"),
    }
}

/// The sizes of one segment's claims and opening in bytes, and the segment's number of columns.
#[derive(Debug, Serialize)]
pub(crate) struct SegmentSizes {
    name: String,
    claims: usize,
    opening: usize,
    columns: usize,
    /// The number of rows of each matrix that the segment opens.
    #[serde(skip)]
    row_counts: Vec<usize>,
}

/// The sizes of one layer group. A proof without groups counts as one group.
#[derive(Debug)]
pub(crate) struct GroupSizes {
    pub spans: Vec<SegmentSizes>,
    /// The bytes of the aggregated opening, if the proof's mode has one.
    pub opening: Option<usize>,
}

impl GroupSizes {
    fn to_json(&self) -> serde_json::Value {
        let spans: usize = self
            .spans
            .iter()
            .map(|span| span.claims + span.opening)
            .sum();
        json!({ "spans": self.spans.len(), "bytes": spans + self.opening.unwrap_or(0), "opening_bytes": self.opening })
    }
}

type GroupReader =
    fn(&Registered, &LazyStatement, &Group, &mut Reader<'_>) -> Result<GroupSizes, Failure>;

/// The parts of a proof, as its header describes them.
pub(crate) struct Parts {
    /// The name of the proof's format, which is also its model's.
    pub format: String,
    /// The number of layer groups, if the proof has any.
    pub groups: Option<usize>,
    /// The number of segments, if it is known without the model.
    pub segments: Option<usize>,
    /// Returns the root of the values of a group's span, given their indices.
    pub root: fn(&Header, usize, usize) -> Option<Digest>,
    /// Names the aggregated opening of the group with this index.
    pub opening_name: fn(usize) -> String,
    /// Reads one group of the proof.
    pub read_group: GroupReader,
}

impl Parts {
    fn of(header: &Header) -> Self {
        stored::inspect::parts(header).unwrap_or_else(|| {
            // The commitment to hidden tokens follows the groups' roots.
            let text_roots = header.input().text_values();
            Self {
                format: LAYER_GROUPS.to_owned(),
                groups: Some(header.roots.len().saturating_sub(text_roots)),
                segments: None,
                root: |header, group, _| header.roots.get(group).copied(),
                opening_name: |group| format!("group {group}"),
                read_group,
            }
        })
    }
}

/// What the token lists of one sequence claim.
#[derive(Debug, Serialize)]
struct ListSizes {
    sequence: usize,
    /// Number of tokens that have a list.
    listed_rows: usize,
    logprobs: bool,
    /// Whether the answer was constrained.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    masked: bool,
    top_k: Option<u32>,
    top_p: Option<f64>,
}

impl std::fmt::Display for ListSizes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "sequence {} states differences of logits at {}",
            self.sequence,
            plural(self.listed_rows, "token")
        )?;
        if self.masked {
            f.write_str(", of the tokens that a constraint allows")?;
        }
        if self.logprobs {
            f.write_str(", and log-probabilities")?;
        }
        Ok(())
    }
}

/// Returns the token lists of each sequence. An encoder's output values are not lists.
fn token_lists(header: &Header) -> Result<Vec<SequenceLists>, Failure> {
    if header.sequences.is_empty() {
        return Ok(Vec::new());
    }
    Ok(lists::decode(&header.input())?)
}

/// Describes the sequences that have token lists.
fn list_sizes(all_lists: &[SequenceLists]) -> Vec<ListSizes> {
    let sizes = |(sequence, lists): (usize, &SequenceLists)| {
        let truncation = lists.decoding(None).truncation();
        let bounded_rows = lists.bounded.as_ref().map(|rows| rows.candidates.len());
        (*lists != SequenceLists::default()).then(|| ListSizes {
            sequence,
            listed_rows: (lists.choices.len())
                .max(lists.scores.len())
                .max(lists.masks.len())
                .max(bounded_rows.unwrap_or(0)),
            logprobs: !lists.scores.is_empty(),
            masked: !lists.masks.is_empty(),
            top_k: truncation.map(|truncation| truncation.top_k()),
            top_p: truncation.map(|truncation| truncation.top_p()),
        })
    };
    all_lists.iter().enumerate().filter_map(sizes).collect()
}

/// Runs `inspect`.
pub(crate) fn run(out: &Out, home: &Home, args: &InspectArgs) -> Result<(), Failure> {
    let bytes = read_bounded(&args.proof, MAX_PROOF_BYTES)?;
    if is_continued(&bytes) {
        return inspect_chain::print_chain(out, home, args, &bytes);
    }
    if bytes.starts_with(CHECKPOINT_MAGIC) {
        return inspect_chain::print_checkpoint(out, home, args, &bytes);
    }
    let invalid =
        |e: &dyn std::fmt::Display| Failure::input(format!("{}: {e}", args.proof.display()));
    let compressed = is_compressed(&bytes).then(|| CompressedProof::read(&bytes));
    let compressed = compressed.transpose().map_err(|e| invalid(&e))?;
    let derivation = compressed.as_ref().map(|it| it.statement().derivation());
    let key = compressed.map(|proof| proof.named_key().to_string());
    let mut reader = Reader::new(skip_to_header(&bytes));
    let header = Header::read(&mut reader).map_err(|e| invalid(&e))?;
    let header_bytes = bytes.len() - reader.remaining();
    let model = open_model(home, args, &header.model_id, &bytes)?;
    let parts = Parts::of(&header);
    let groups = model
        .as_ref()
        .filter(|_| key.is_none())
        .map(|model| read_groups(&model.registered, &header, &parts, &mut reader))
        .transpose()?;
    let groups = groups.as_deref();
    let segments: Option<Vec<_>> =
        groups.map(|groups| groups.iter().flat_map(|group| &group.spans).collect());
    let aggregated_opening_bytes: Option<usize> =
        groups.and_then(|groups| groups.iter().map(|group| group.opening).sum());
    // The sizes above are those of the padded rows, and all below describes the answer.
    let class = announced_class(&header.input());
    let header = header.unpadded()?;
    let layer_groups: Option<Vec<_>> = groups
        .filter(|_| parts.groups.is_some())
        .map(|groups| groups.iter().map(GroupSizes::to_json).collect());
    let sequences: Vec<_> = header
        .sequences
        .iter()
        .map(|sequence| [sequence.prompt, sequence.completion])
        .collect();
    let roots: Vec<String> = header.roots.iter().map(|root| hex(root)).collect();
    let all_lists = token_lists(&header)?;
    let lists = list_sizes(&all_lists);
    let report =
        |lists: &SequenceLists| DecodingReport::new(&lists.decoding(None), !lists.masks.is_empty());
    let decodings: Vec<_> = all_lists.iter().map(report).collect();
    out.json(&json!({
        "lists": lists, "key": key, "derivation": derivation,
        "padded": class.map(|class| json!({ "rows": class.rows, "checked_rows": class.checked })),
        "decoding": decodings.iter().map(DecodingReport::to_json).collect::<Vec<_>>(),
        "version": header.version, "suite": header.suite, "mode": header.mode, "model_id": hex(&header.model_id),
        "ids": hidden_text::json_ids(&header.ids), "sequences": sequences, "sampling": sampling_params(&header.sequences), "output": header.output, "roots": roots, "seed_nonce": header.seed_nonce,
        "proof_bytes": bytes.len(), "header_bytes": header_bytes, "segments": segments,
        "joint_opening_bytes": aggregated_opening_bytes, "groups": layer_groups, "verified": false,
    }));
    print_heading(out, args, &bytes);
    out.field("model id", hex(&header.model_id));
    out.field("format", &parts.format);
    out.field("hash suite", suite_name(header.suite));
    if out.verbose() {
        out.field("tokens", hidden_text::display_ids(&header.ids));
    } else {
        out.field("tokens", header.ids.len());
    }
    if sequences.is_empty() {
        out.field("output", format_args!("{} channels", header.output.len()));
    } else {
        out.field(
            "sequences",
            format_args!("{sequences:?} (prompt, completion)"),
        );
        header
            .sequences
            .iter()
            .filter_map(|sequence| sequence.sampling)
            .for_each(|sampling| out.field("sampled", sampling));
        for sizes in &lists {
            out.field("token lists", sizes);
            decodings[sizes.sequence].print(out);
        }
    }
    if let Some(Class { rows, checked, .. }) = class {
        out.field(
            "padded",
            format_args!("to {rows} rows, and an answer of {checked}"),
        );
    }
    if let Some((key, derivation)) = key.zip(derivation) {
        out.field(
            "compressed",
            format_args!("under the key {key}, which the prover chose"),
        );
        out.field("derivation", derivation);
        return Ok(());
    }
    if let Some(count) = parts.groups {
        out.field("groups", count);
    }
    if !out.verbose() {
        if let Some(count) = segments.as_ref().map(Vec::len).or(parts.segments) {
            out.field("segments", count);
        }
        out.line("Use --verbose to see the token ids and the size of each part.");
        return Ok(());
    }
    out.field(
        "encoding",
        format_args!("proof version {}, mode {}", header.version, header.mode),
    );
    // This is the grinding nonce before the proof's Fiat-Shamir seed, not a sampling seed.
    out.field("seed nonce", header.seed_nonce);
    out.field("header", format_args!("{header_bytes} bytes"));
    match groups {
        Some(groups) => print_groups(out, &header, &parts, groups),
        None => {
            roots.iter().for_each(|root| out.field("root", root));
            out.line(
                "The model is not registered here: register it, or pass --model, to see its \
                 segments.",
            );
        }
    }
    Ok(())
}

/// Returns the model with this id, if it is registered here. Fails if `--model` names another.
pub(crate) fn open_model(
    home: &Home,
    args: &InspectArgs,
    id: &Digest,
    bytes: &[u8],
) -> Result<Option<ModelFolder>, Failure> {
    let model = match &args.model {
        Some(model) => Some(model_of_proof(&home.open(model)?, bytes)),
        None => home.by_id(id),
    };
    if let Some(model) = model.as_ref().filter(|model| model.id != *id) {
        let message = format!(
            "the proof is for model {}, not for {}",
            hex(id),
            hex(&model.id)
        );
        return Err(Failure::input(message));
    }
    Ok(model)
}

/// Prints the file's name and size.
pub(crate) fn print_heading(out: &Out, args: &InspectArgs, bytes: &[u8]) {
    out.heading(&format!(
        "{} ({}), not verified",
        args.proof.display(),
        format_size(bytes.len() as u64)
    ));
}

fn print_groups(out: &Out, header: &Header, parts: &Parts, groups: &[GroupSizes]) {
    for (group_index, group) in groups.iter().enumerate() {
        for (index, span) in group.spans.iter().enumerate() {
            let root = (parts.root)(header, group_index, index);
            let text = format!(
                "claims {:>8}  opening {:>10}  {} columns  root {}",
                span.claims,
                span.opening,
                span.columns,
                hex(&root.unwrap_or_default())
            );
            out.field(&span.name, text);
        }
        if let Some(bytes) = group.opening {
            let name = (parts.opening_name)(group_index);
            out.field(&name, format_args!("opening {bytes:>10}"));
        }
    }
}

/// Reads the proof after its header, and returns the sizes of its parts.
fn read_groups(
    model: &Registered,
    header: &Header,
    parts: &Parts,
    reader: &mut Reader<'_>,
) -> Result<Vec<GroupSizes>, Failure> {
    let statement = LazyStatement::for_registered_suite(model, header.input(), header.mode)?;
    let groups = model
        .layout(statement.input.tokens())
        .groups()
        .iter()
        .map(|group| (parts.read_group)(model, &statement, group, reader))
        .collect::<Result<_, _>>()?;
    match reader.remaining() {
        0 => Ok(groups),
        n => Err(Failure::input(format!(
            "{n} unexpected bytes follow the end of the proof"
        ))),
    }
}

/// Reads the spans and the opening of one group.
pub(crate) fn read_group(
    model: &Registered,
    statement: &LazyStatement,
    group: &Group,
    reader: &mut Reader<'_>,
) -> Result<GroupSizes, Failure> {
    let spans = read_spans(model, statement, group, reader, |reader, circuit| {
        SpanProof::read(reader, circuit, &model.opening()).map(Into::into)
    })?;
    let opening = Some(read_opening(model, &spans, reader)?);
    Ok(GroupSizes { spans, opening })
}

/// Reads each span of a group with `read_span`, and returns their sizes.
pub(crate) fn read_spans(
    model: &Registered,
    statement: &LazyStatement,
    group: &Group,
    reader: &mut Reader<'_>,
    read_span: impl Fn(&mut Reader<'_>, &Circuit) -> Result<SegmentProof, BytesError>,
) -> Result<Vec<SegmentSizes>, Failure> {
    let mut sizes = Vec::new();
    for span in group.spans() {
        let circuit = &*span_circuit(model, statement, span.clone())?;
        let remaining_before = reader.remaining();
        let proof = read_span(reader, circuit)?;
        let mut claims = Vec::new();
        write_claims(&proof.claims, &mut claims);
        // The file may leave out values that the full encoding has.
        let mut full_encoding = Vec::new();
        write_segment(&proof, &mut full_encoding);
        let opening = full_encoding.len() - claims.len();
        sizes.push(SegmentSizes {
            name: circuit.name.clone(),
            claims: remaining_before - reader.remaining() - opening,
            opening,
            columns: circuit.columns.len(),
            row_counts: opening_shape(circuit, &model.opening()).row_counts(),
        });
    }
    Ok(sizes)
}

/// Reads the aggregated opening of these spans, and returns its size.
pub(crate) fn read_opening(
    model: &Registered,
    spans: &[SegmentSizes],
    reader: &mut Reader<'_>,
) -> Result<usize, Failure> {
    let params = model.opening();
    let row_counts: Vec<_> = spans.iter().map(|span| span.row_counts.clone()).collect();
    let remaining_before = reader.remaining();
    match model.epoch {
        Some(_) => read_masked_all(reader, &params, &row_counts)?,
        None => CombinedProof::read(reader, &params, &row_counts.concat())?,
    };
    Ok(remaining_before - reader.remaining())
}
