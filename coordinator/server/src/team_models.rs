//! Publishes, names and withdraws the models that teams push themselves. No other team sees such a model, and a
//! team can change none but its own.

use obelysk_coordinator_consensus::ProposeError;
use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_net::models::REGISTERED_FILE;
use obelysk_net::service::tasks::MAX_PAYLOAD_BYTES;
use obelysk_net::usage::format_bytes;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_wire::BlobRef;

use crate::accounts::{ModelOwners, Owner};
use crate::models::PublishError;
use crate::shared::Shared;

/// Maximum number of models of one team, so that it cannot fill the catalog.
const MAX_MODELS: usize = 8;
/// The same with those that it has withdrawn, whose records stay.
const MAX_MODELS_EVER: usize = 128;

#[derive(Debug, thiserror::Error)]
pub(crate) enum TeamModelError {
    #[error(
        "only an administrator may do that; one can let this credential push its own models with \
         `obelysk cluster client update --push-gb`"
    )]
    NotAllowed,
    #[error(
        "this credential may have {MAX_MODELS} models of {} in all; withdraw one, or ask an administrator to \
         raise that with `obelysk cluster client update --push-gb`",
        format_bytes(*.0)
    )]
    TooLarge(u64),
    #[error(
        "this credential has sent more than twice its `--push-gb`; wait for an hour, or ask an administrator to raise that"
    )]
    TooMuchSent,
    #[error(
        "this credential has pushed {MAX_MODELS_EVER} models, which is the limit; ask an administrator to push this one"
    )]
    TooManyEver,
    #[error("the model's files were not all sent, or are not those of its id; push it again")]
    NotSent,
    #[error(
        "the cluster has a model with this id that is not this credential's own; ask an administrator"
    )]
    NotOwn,
    #[error(
        "the name is not this credential's to give; use the model by its id, or push it from a folder with another name"
    )]
    NameTaken,
    #[error(transparent)]
    Publish(#[from] PublishError),
    #[error(transparent)]
    Log(#[from] ProposeError),
}

async fn set_owners(
    shared: &Shared,
    model: [u8; 32],
    teams: Vec<NodeKeyId>,
) -> Result<(), ProposeError> {
    let key = Id(model).to_string();
    if teams.is_empty() {
        shared.records.lock().remove::<ModelOwners>(&key);
        return shared.records.commit().await;
    }
    shared.accounts.store(&key, &ModelOwners { teams }).await
}

/// Returns the size of the models that a team may have.
pub(crate) fn allowance(shared: &Shared, team: NodeKeyId) -> Result<u64, TeamModelError> {
    let bytes = shared.accounts.rules(Owner::Client(team)).push_bytes;
    Some(bytes)
        .filter(|it| *it > 0)
        .ok_or(TeamModelError::NotAllowed)
}

/// Checks that a team may send a file, and returns the team.
pub(crate) fn admit_file(
    shared: &Shared,
    team: NodeKeyId,
    blob: BlobRef,
) -> Result<NodeKeyId, TeamModelError> {
    let max_bytes = allowance(shared, team)?;
    if blob.length > max_bytes {
        return Err(TeamModelError::TooLarge(max_bytes));
    }
    let fits = shared.team_uploads.admit(team, blob, max_bytes);
    fits.then_some(team).ok_or(TeamModelError::TooMuchSent)
}

/// Publishes a model for all, also if it was a team's, and returns its size.
pub(crate) async fn publish_as_admin(
    shared: &Shared,
    model: [u8; 32],
    manifest: BlobRef,
) -> Result<u64, PublishError> {
    let _turn = shared.team_model_turn.lock().await;
    let bytes = shared.models.publish(model, manifest).await?;
    if !shared.accounts.model_owners(model).is_empty()
        && let Err(error) = set_owners(shared, model, Vec::new()).await
    {
        tracing::warn!(model = %Id(model), %error, "the model stays a team's; push it again");
    }
    Ok(bytes)
}

/// Checks that a team has sent all files of a manifest, and that they have this model's registration. Returns
/// their size.
async fn check_files(
    shared: &Shared,
    team: NodeKeyId,
    model: [u8; 32],
    manifest_ref: BlobRef,
) -> Result<u64, TeamModelError> {
    let has_sent = |blob: BlobRef| blob.length == 0 || shared.team_uploads.has_sent(team, blob);
    if !has_sent(manifest_ref) {
        return Err(TeamModelError::NotSent);
    }
    let manifest = shared.models.manifest(manifest_ref).await?;
    let registration = manifest.files.iter().find(|it| it.name == REGISTERED_FILE);
    let registration = registration
        .filter(|it| it.blob.length <= MAX_PAYLOAD_BYTES)
        .filter(|_| manifest.files.iter().all(|it| has_sent(it.blob)))
        .ok_or(TeamModelError::NotSent)?;
    let bytes = shared.blobs.get(registration.blob).await;
    let bytes = bytes.map_err(PublishError::from)?;
    let read_id = move || Registered::read(&bytes).ok().map(|it| it.id());
    let id = tokio::task::spawn_blocking(read_id).await.ok().flatten();
    (id == Some(model))
        .then(|| manifest.bytes())
        .ok_or(TeamModelError::NotSent)
}

/// Publishes a team's model, and returns its size.
pub(crate) async fn publish(
    shared: &Shared,
    team: NodeKeyId,
    model: [u8; 32],
    manifest_ref: BlobRef,
) -> Result<u64, TeamModelError> {
    let max_bytes = allowance(shared, team)?;
    let bytes = check_files(shared, team, model, manifest_ref).await?;
    let _turn = shared.team_model_turn.lock().await;
    let mut teams = shared.accounts.model_owners(model);
    let published = shared.models.manifest_ref(model);
    let is_same = published == Some(manifest_ref);
    if is_same
        && teams.is_empty()
        && shared
            .accounts
            .may_use(Owner::Client(team), &shared.models, model)
    {
        return Ok(bytes);
    }
    // An id and a registration are public, so only the same files show that a team has the model.
    let is_new = teams.is_empty() && published.is_none() && shared.checker.lacks(&model);
    if !(is_new || teams == [team] || is_same && !teams.is_empty()) {
        return Err(TeamModelError::NotOwn);
    }
    let (mut count, mut total) = (1, bytes);
    for other in shared.models.ids().into_iter().filter(|it| *it != model) {
        if shared.accounts.model_owners(other).contains(&team) {
            count += 1;
            total = total.saturating_add(shared.models.manifest_of(other).await?.bytes());
        }
    }
    if count > MAX_MODELS || total > max_bytes {
        return Err(TeamModelError::TooLarge(max_bytes));
    }
    // No leader may find the model without its owner.
    if !teams.contains(&team) {
        let all = shared.records.lock().all::<ModelOwners>();
        if all.iter().filter(|it| it.1.teams.contains(&team)).count() >= MAX_MODELS_EVER {
            return Err(TeamModelError::TooManyEver);
        }
        teams.push(team);
        set_owners(shared, model, teams).await?;
    }
    let published = shared.models.publish(model, manifest_ref).await;
    if published.is_err() && is_new {
        set_owners(shared, model, Vec::new()).await?;
    }
    Ok(published?)
}

/// Gives a team's model a name that no other's has.
pub(crate) async fn set_name(
    shared: &Shared,
    team: NodeKeyId,
    model: [u8; 32],
    name: &str,
) -> Result<(), TeamModelError> {
    allowance(shared, team)?;
    let _turn = shared.team_model_turn.lock().await;
    let holder = shared.models.find(name).ok();
    if holder == Some(model)
        && shared
            .accounts
            .may_use(Owner::Client(team), &shared.models, model)
    {
        return Ok(());
    }
    let owners = |model| shared.accounts.model_owners(model);
    let is_an_id = name.parse::<Id<32>>().is_ok();
    if is_an_id || !owners(model).contains(&team) || holder.is_some_and(|it| owners(it) != [team]) {
        return Err(TeamModelError::NameTaken);
    }
    Ok(shared.models.set_name(model, name).await?)
}

/// Withdraws a team's model, unless another team has pushed it too. Returns whether the team had it.
pub(crate) async fn withdraw(
    shared: &Shared,
    team: NodeKeyId,
    model: [u8; 32],
) -> Result<bool, TeamModelError> {
    allowance(shared, team)?;
    let _turn = shared.team_model_turn.lock().await;
    let mut teams = shared.accounts.model_owners(model);
    if teams == [team] {
        return Ok(shared.models.withdraw(model).await?);
    }
    let is_shared = teams.contains(&team);
    if is_shared {
        teams.retain(|it| *it != team);
        set_owners(shared, model, teams).await?;
    }
    Ok(is_shared)
}
