//! Checks the semantic rules for well-formed messages: bounded texts and lists, known codes, no
//! duplicates. Both sender and receiver run these checks.

use super::{
    Assign, BlobRef, CHUNK_BYTES, ClientEntry, ClientNew, Coordinators, Enrol, Enrolled, Holding,
    ItemEntry, ItemPhase, JobEntry, JobLog, JobState, KeptGet, LogEntry, MAX_ADDRESS_BYTES,
    MAX_ADDRESSES, MAX_CERTIFICATE_BYTES, MAX_CHUNKS, MAX_CORES, MAX_HELD_EPOCHS, MAX_INPUTS,
    MAX_ITEMS, MAX_MODELS, MAX_NAME_BYTES, MAX_PAGE, MAX_PEERS, MAX_PHASES, MAX_PRIORITY,
    MAX_RELEASE_BYTES, MAX_TEXT_BYTES, Message, NodeEntry, NodeHello, NodeState, PERMILLE,
    PeerEntry, PeerHello, PeerLead, PeerRemove, SIGNATURE_BYTES, Trial, WireError, WorkKind,
    WorkerEntry,
};

/// The outcome of a check. The error describes the violated rule.
type RuleResult = Result<(), &'static str>;

impl Message {
    /// Checks every semantic rule for this message.
    ///
    /// # Errors
    /// [`WireError::Meaning`] naming the first rule broken.
    pub fn validate(&self) -> Result<(), WireError> {
        let outcome = match self {
            Self::Welcome(message) => require(message.lease_ms > 0, "a lease duration of zero"),
            Self::Refused(message) => check_text(&message.reason),
            Self::Assign(message) => check_assign(message),
            Self::Progress(message) => {
                require(message.permille <= PERMILLE, "progress above 1000 permille")
            }
            Self::Loading(message) => require(
                message.permille <= PERMILLE,
                "loading progress above 1000 permille",
            ),
            Self::Failed(message) => check_text(&message.reason),
            Self::Drain(message) => check_text(&message.reason),
            Self::Goodbye(message) => check_text(&message.reason),
            Self::Holding(message) => check_holding(message),
            Self::ClientHello(message) => check_name(&message.name),
            Self::JobAccepted(message) => require(message.groups > 0, "a job without layer groups"),
            Self::Event(message) => check_text(&message.phase)
                .and(check_text(&message.text))
                .and(require(
                    message.done <= message.total,
                    "more work items done than there are",
                )),
            Self::JobDone(message) => {
                require(message.phases.len() <= MAX_PHASES, "too many phases").and_then(|()| {
                    message
                        .phases
                        .iter()
                        .try_for_each(|phase| check_text(&phase.name))
                })
            }
            Self::JobFailed(message) => check_text(&message.reason),
            Self::Enrol(message) => check_enrol(message),
            Self::Enrolled(message) => check_enrolled(message),
            Self::Renew(message) => check_der_length(&message.csr),
            Self::AdminNew(message) => check_der_length(&message.csr),
            Self::Probed(message) => check_name(&message.release),
            Self::TokenNew(message) => require(message.uses > 0, "a token without uses").and(
                require(message.ttl_s > 0, "a token with a lifetime of zero"),
            ),
            Self::TokenMade(message) => check_addresses(&message.addresses),
            Self::Tokens(message) => require(
                message.tokens.len() <= MAX_PAGE,
                "too many tokens on a page",
            )
            .and_then(|()| {
                message.tokens.iter().try_for_each(|token| {
                    require(
                        token.uses_left <= token.uses,
                        "a token with more remaining uses than total uses",
                    )
                })
            }),
            Self::Nodes(message) => {
                require(message.nodes.len() <= MAX_PAGE, "too many nodes on a page")
                    .and_then(|()| message.nodes.iter().try_for_each(check_node_entry))
            }
            Self::NodeEvict(message) => check_text(&message.reason),
            Self::ClientNew(message) => check_client_new(message),
            Self::Clients(message) => require(
                message.clients.len() <= MAX_PAGE,
                "too many clients on a page",
            )
            .and_then(|()| {
                message
                    .clients
                    .iter()
                    .try_for_each(|ClientEntry { name, .. }| check_name(name))
            }),
            Self::AdminDone(message) => check_text(&message.text),
            Self::NodeHello(message) => check_node_hello(message),
            Self::Trial(message) => check_trial(message),
            Self::TrialFailed(message) => check_text(&message.reason),
            Self::GiveBack(message) => check_text(&message.reason),
            Self::SubmitOnce(message) => {
                require(message.priority <= MAX_PRIORITY, "a priority above 9")
            }
            Self::BlobFetch(message) => check_resume_offset(message.blob, message.from),
            Self::BlobPart(message) => check_resume_offset(message.blob, message.from),
            Self::BlobHave(message) => check_resume_offset(message.blob, message.from),
            Self::BlobAt(message) => check_url(&message.url),
            Self::Models(message) => require(
                message.models.len() <= MAX_PAGE,
                "too many models on a page",
            ),
            Self::BlobOffer(_)
            | Self::BlobWhere(_)
            | Self::ModelPublish(_)
            | Self::ModelWithdraw(_)
            | Self::ModelsAfter(_) => Ok(()),
            Self::Status(message) => check_name(&message.release),
            Self::Workers(message) => require(
                message.workers.len() <= MAX_PAGE,
                "too many nodes on a page",
            )
            .and_then(|()| message.workers.iter().try_for_each(check_worker_entry)),
            Self::Jobs(message) => {
                require(message.jobs.len() <= MAX_PAGE, "too many jobs on a page")
                    .and_then(|()| message.jobs.iter().try_for_each(check_job_entry))
            }
            Self::JobItems(message) => require(message.items.len() <= MAX_ITEMS, "too many items")
                .and_then(|()| message.items.iter().try_for_each(check_item_entry)),
            Self::JobLog(message) => check_job_log(message),
            Self::PeerHello(message) => check_peer_hello(message),
            Self::PeerMessage(message) => {
                require(!message.bytes.is_empty(), "an empty Raft message")
            }
            Self::PeerBulk(message) => require(message.blob.length > 0, "an empty Raft message"),
            Self::Coordinators(message) => check_coordinators(message),
            Self::Peers(message) => {
                require(message.members.len() <= MAX_PEERS, "too many coordinators").and_then(
                    |()| {
                        message
                            .members
                            .iter()
                            .try_for_each(|member| check_peer_addresses(&member.entry))
                    },
                )
            }
            Self::PeerAdd(message) => check_der_length(&message.csr).and(check_addresses(&[
                message.peer.clone(),
                message.service.clone(),
            ])),
            Self::PeerAdded(message) => check_der_length(&message.certificate)
                .and(check_der_length(&message.authority))
                .and(require(
                    message.members.len() <= MAX_PEERS,
                    "too many coordinators",
                ))
                .and_then(|()| message.members.iter().try_for_each(check_peer_addresses)),
            Self::PeerRemove(PeerRemove { id })
            | Self::PeerLead(PeerLead { id })
            | Self::KeptGet(KeptGet { id }) => require(*id != 0, "a coordinator without an id"),
            Self::Kept(message) => require(
                message.lacking <= message.blobs && message.lacking_bytes <= message.bytes,
                "more missing blobs or bytes than the total",
            ),
            Self::Done(_)
            | Self::ResultAck(_)
            | Self::Cancel(_)
            | Self::BlobGet(_)
            | Self::BlobPut(_)
            | Self::BlobSent(_)
            | Self::BlobStored(_)
            | Self::Resume(_)
            | Self::Probe(_)
            | Self::TokensAfter(_)
            | Self::TokenRevoke(_)
            | Self::NodesAfter(_)
            | Self::NodeDrain(_)
            | Self::ClientsAfter(_)
            | Self::ClientRevoke(_)
            | Self::AdminsRevoke(_)
            | Self::TrialDone(_)
            | Self::StatusGet(_)
            | Self::WorkersAfter(_)
            | Self::JobsAfter(_)
            | Self::JobItemsGet(_)
            | Self::JobLogAfter(_)
            | Self::CoordinatorsGet(_)
            | Self::PeersGet(_) => Ok(()),
        };
        outcome.map_err(|cause| WireError::Meaning {
            message: self.id(),
            cause,
        })
    }
}

const fn require(condition: bool, violation: &'static str) -> RuleResult {
    if condition { Ok(()) } else { Err(violation) }
}

/// Checks that a transfer resumes at a chunk boundary or at the end of the blob.
fn check_resume_offset(blob: BlobRef, from: u64) -> RuleResult {
    require(blob.chunks() <= MAX_CHUNKS, "a blob of more than 4 TiB")?;
    require(
        from == blob.length || (from < blob.length && from.is_multiple_of(CHUNK_BYTES)),
        "an offset inside a chunk or beyond the end of the blob",
    )
}

fn check_url(url: &str) -> RuleResult {
    check_text(url)?;
    let is_http = url.starts_with("https://") || url.starts_with("http://");
    require(
        is_http && url.bytes().all(|byte| byte.is_ascii_graphic()),
        "a URL that is not a valid HTTP or HTTPS URL",
    )
}

fn check_text(value: &str) -> RuleResult {
    require(
        value.len() <= MAX_TEXT_BYTES,
        "a text longer than 4096 bytes",
    )
}

/// Checks a name. Names appear in terminals and logs, so control characters are not allowed.
fn check_name(value: &str) -> RuleResult {
    require(
        !value.is_empty() && value.len() <= MAX_NAME_BYTES,
        "a name that is empty or longer than 63 bytes",
    )
    .and(require(
        !value.chars().any(char::is_control),
        "a control character in a name",
    ))
}

fn is_strictly_increasing<T: Ord>(values: &[T]) -> bool {
    values
        .windows(2)
        .all(|pair| matches!(pair, [a, b] if a < b))
}

fn check_node_hello(message: &NodeHello) -> RuleResult {
    check_name(&message.name)?;
    require(
        message.cores > 0 && message.cores <= MAX_CORES,
        "a node without cores, or with more than 4096",
    )?;
    require(
        message.free_bytes <= message.memory_bytes,
        "more free memory than total memory",
    )?;
    let is_valid = !message.release.is_empty()
        && message.release.len() <= MAX_RELEASE_BYTES
        && message.release.bytes().all(|b| b.is_ascii_graphic());
    require(is_valid, "an empty, overlong or unprintable release string")?;
    require(message.models.len() <= MAX_MODELS, "too many models")?;
    require(
        is_strictly_increasing(&message.models),
        "models not sorted or repeated",
    )?;
    require(
        message.held.len() <= MAX_HELD_EPOCHS,
        "too many held assignments",
    )?;
    require(
        is_strictly_increasing(&message.held),
        "held assignments not sorted or repeated",
    )
}

fn check_trial(message: &Trial) -> RuleResult {
    require(
        WorkKind::from_code(message.kind).is_some(),
        "an unknown kind of work",
    )?;
    require(message.inputs.len() <= MAX_INPUTS, "too many inputs")
}

fn check_assign(message: &Assign) -> RuleResult {
    require(
        WorkKind::from_code(message.kind).is_some(),
        "an unknown kind of work",
    )?;
    require(message.epoch > 0, "epoch 0, which no lease has")?;
    require(message.inputs.len() <= MAX_INPUTS, "too many inputs")
}

fn check_holding(message: &Holding) -> RuleResult {
    require(
        WorkKind::from_code(message.kind).is_some(),
        "an unknown kind of work",
    )?;
    require(message.epoch > 0, "epoch 0, which no lease has")?;
    require(message.inputs.len() <= MAX_INPUTS, "too many inputs")
}

/// Checks the length of a DER-encoded certificate or certificate request.
fn check_der_length(bytes: &[u8]) -> RuleResult {
    require(
        !bytes.is_empty() && bytes.len() <= MAX_CERTIFICATE_BYTES,
        "a certificate or certificate request that is empty or longer than 3072 bytes",
    )
}

/// Checks a list of addresses. Like names, they appear in terminals and logs.
fn check_addresses(list: &[String]) -> RuleResult {
    require(list.len() <= MAX_ADDRESSES, "too many addresses")?;
    list.iter().try_for_each(|address| {
        let is_valid = !address.is_empty()
            && address.len() <= MAX_ADDRESS_BYTES
            && address.bytes().all(|b| b.is_ascii_graphic());
        require(is_valid, "an empty, overlong or unprintable address")
    })
}

fn check_enrol(message: &Enrol) -> RuleResult {
    check_name(&message.name)?;
    if !message.csr.is_empty() {
        check_der_length(&message.csr)?;
    }
    require(
        message.signature.len() == SIGNATURE_BYTES,
        "a signature that is not 64 bytes long",
    )
}

fn check_client_new(message: &ClientNew) -> RuleResult {
    check_name(&message.name)?;
    check_der_length(&message.csr)?;
    require(message.ttl_s > 0, "a certificate with a lifetime of zero")
}

fn check_enrolled(message: &Enrolled) -> RuleResult {
    check_der_length(&message.certificate)?;
    check_der_length(&message.authority)?;
    check_addresses(&message.addresses)?;
    require(message.life_s > 0, "a certificate with a lifetime of zero")
}

fn check_node_entry(message: &NodeEntry) -> RuleResult {
    check_name(&message.name)?;
    check_text(&message.reason)?;
    require(
        NodeState::from_code(message.state).is_some(),
        "an unknown state of a node",
    )
}

fn check_worker_entry(message: &WorkerEntry) -> RuleResult {
    check_name(&message.name)?;
    require(message.node > 0, "a node without a number")?;
    require(
        NodeState::from_code(message.state).is_some(),
        "an unknown state of a node",
    )?;
    require(
        WorkKind::from_code(message.kind).is_some(),
        "an unknown kind of work",
    )?;
    require(message.permille <= PERMILLE, "progress above 1000 permille")
}

fn check_job_entry(message: &JobEntry) -> RuleResult {
    check_text(&message.reason)?;
    require(
        JobState::from_code(message.state).is_some(),
        "an unknown state of a job",
    )?;
    require(message.groups > 0, "a job without layer groups")?;
    require(
        message.accepted.iter().all(|done| *done <= message.groups),
        "more work items done than there are",
    )
}

fn check_item_entry(message: &ItemEntry) -> RuleResult {
    require(
        WorkKind::from_code(message.kind).is_some(),
        "an unknown kind of work",
    )?;
    require(
        ItemPhase::from_code(message.phase).is_some(),
        "an unknown state of an item",
    )?;
    require(message.permille <= PERMILLE, "progress above 1000 permille")
}

fn check_job_log(message: &JobLog) -> RuleResult {
    require(message.events.len() <= MAX_PAGE, "too many events")?;
    require(
        message
            .events
            .windows(2)
            .all(|pair| matches!(pair, [a, b] if a.number < b.number)),
        "events out of order",
    )?;
    message.events.iter().try_for_each(check_log_entry)
}

/// Checks a log entry. All string fields except `text` are short and are printed to terminals
/// unescaped.
fn check_log_entry(message: &LogEntry) -> RuleResult {
    check_name(&message.event)?;
    check_text(&message.text)?;
    require(message.number > 0, "an event without a number")?;
    let is_valid =
        |text: &str| text.len() <= 2 * MAX_NAME_BYTES && !text.chars().any(char::is_control);
    require(
        is_valid(&message.work) && is_valid(&message.node),
        "a name of more than 126 bytes, or with a control character",
    )
}

fn check_peer_hello(message: &PeerHello) -> RuleResult {
    require(
        message.from != 0 && message.to != 0 && message.from != message.to,
        "a sender or receiver id of 0, or the same id for both",
    )?;
    require(message.members.len() <= MAX_PEERS, "too many coordinators")?;
    message.members.iter().try_for_each(check_peer_addresses)
}

fn check_peer_addresses(entry: &PeerEntry) -> RuleResult {
    check_addresses(&[entry.peer.clone(), entry.service.clone()])
}

fn check_coordinators(message: &Coordinators) -> RuleResult {
    check_addresses(&message.all)?;
    require(
        message.leader.is_empty() || message.all.contains(&message.leader),
        "a leader that is not in the list of coordinators",
    )
}
