//! Connects to a cluster as its administrator, and publishes models there.

use super::credentials::{admin_credential, block_on};
use super::{copies, remote};
use crate::error::{ClusterError, Error};
use crate::host::Host;
use crate::models::home::{HomeFolder, name_of};
use crate::models::model_folder::ModelFolder;
use crate::ungrouped::modes::check_provable_on_nodes;
use obelysk_net::error::TransportError;
use obelysk_net::identity::{Credential, send_request_within};
use obelysk_net::leader::Contact;
use obelysk_net::models::ModelManifest;
use obelysk_net::service::{Dialer, catalog};
use obelysk_net::transport::quinn::Connection;
use obelysk_net::transport::{CLOSE_DONE, FileSource, MemorySource, offer};
use obelysk_wire::{BlobRef, MAX_CONTROL_BYTES, Message, ModelEntry, ModelPublish, ModelsAfter};
use std::path::Path;
use std::sync::Arc;

/// Returns a dialer that opens services with this credential, each on its own connection.
pub fn dialer(credential: &Credential) -> Result<Dialer, Error> {
    Ok(Dialer::new(
        credential.coordinator_addresses()?,
        Some(credential.client_identity()),
    ))
}

/// Tries the known coordinators, and any that they name, until it finds the leader. Without
/// `require_leader`, it falls back to a follower.
pub async fn connect(credential: &Credential, require_leader: bool) -> Result<Contact, Error> {
    let mut dialer = dialer(credential)?;
    let contact = if require_leader {
        dialer.connect().await
    } else {
        dialer.connect_any().await
    };
    Ok(contact.map_err(|error| match credential.addresses.len() {
        0 | 1 => ClusterError::from(error),
        _ => ClusterError::NoLeader(credential.addresses.clone(), error),
    })?)
}

/// Returns the error for a response that does not match the request.
pub fn unexpected_response(message: &Message) -> ClusterError {
    ClusterError::Transport(TransportError::Unexpected {
        expected: "a response to an admin request",
        got: message.id(),
    })
}

/// Lists the published models.
pub async fn list_models(leader: &Connection) -> Result<Vec<ModelEntry>, ClusterError> {
    let mut entries: Vec<ModelEntry> = Vec::new();
    loop {
        let model = entries.last().map_or([0; 32], |entry| entry.model);
        let request = Message::ModelsAfter(ModelsAfter { model });
        match send_request_within(leader, &request, MAX_CONTROL_BYTES).await? {
            Message::Models(page) if page.models.is_empty() => return Ok(entries),
            Message::Models(page) => entries.extend(page.models),
            other => return Err(unexpected_response(&other)),
        }
    }
}

/// Uploads a model, publishes it under its name, and returns the coordinator's confirmation.
pub fn push_model(
    host: &dyn Host,
    home: &HomeFolder,
    model: &ModelFolder,
    credential_file: Option<&Path>,
) -> Result<String, Error> {
    check_provable_on_nodes(&model.registered)?;
    remote::require_local_weights(
        model,
        "push it from a machine that has them; a model that the cluster registered needs no push",
    )?;
    note_limits(host, model);
    let credential = admin_credential(home, credential_file)?;
    block_on(async {
        let leader = connect(&credential, true).await?;
        // The first message on a connection must be an admin request. This request also shows
        // whether the model is already published.
        let published = list_models(&leader.connection).await?;
        let spinner = host.spinner("reading the model's files");
        // This manifest lists the files to upload. It is not the manifest that the model id covers.
        let listed = ModelManifest::from_folder(model);
        spinner.finish();
        let (manifest, files) = listed?;
        let confirmation = publish(host, &leader.connection, &manifest, &files).await?;
        if published.iter().any(|entry| entry.model == model.id) {
            host.note("this model was published before; its files now match the local copy");
        }
        // A model given as a folder may have a name that the catalog does not allow. Clients then
        // find it by its id.
        let name = name_of(model);
        if catalog::is_valid_name(&name) {
            let named = catalog::set_name(&mut dialer(&credential)?, model.id, &name).await;
            named.map_err(ClusterError::from)?;
        }
        copies::wait_for_majority(host, dialer(&credential)?).await;
        leader.connection.close(CLOSE_DONE, b"done");
        Ok(confirmation)
    })?
}

async fn publish(
    host: &dyn Host,
    leader: &Connection,
    manifest: &ModelManifest,
    files: &[FileSource],
) -> Result<String, ClusterError> {
    let bytes = Arc::new(manifest.encode());
    let blob = BlobRef::of(&bytes);
    let bar = host.bar(files.len() + 1, "sending");
    for (file, entry) in files.iter().zip(&manifest.files) {
        bar.set_message(&entry.name);
        // `offer` uploads a blob. Its lease epoch is 0, because no lease is involved.
        offer(leader, 0, file).await?;
        bar.inc(1);
    }
    offer(leader, 0, &MemorySource { blob, bytes }).await?;
    bar.finish();
    let request = Message::ModelPublish(ModelPublish {
        model: manifest.model,
        manifest: blob,
    });
    match send_request_within(leader, &request, MAX_CONTROL_BYTES).await? {
        Message::AdminDone(done) => Ok(done.text),
        other => Err(unexpected_response(&other)),
    }
}

/// Says what the cluster cannot do with this model, and what it learns of hidden weights.
fn note_limits(host: &dyn Host, model: &ModelFolder) {
    let descriptor = &model.registered.descriptor;
    if descriptor.generates() && descriptor.int16().is_none() {
        host.note(
            "nodes prove with int8 weights but do not generate with them, so each client needs \
             this model's folder, unless it is the built-in `pocket`; for generation on the nodes, \
             register it with --weights int16",
        );
    } else if descriptor.generates() && !remote::runs_on_stages(model) {
        host.note(
            "clients need this model's weights: nodes prove it, but generate only with int16 \
             decoders whose weights are public",
        );
    }
    // Only registrations with hidden weights have an epoch.
    if model.registered.has_hidden_weights() {
        host.note(
            "the model's hidden weights are sent to this cluster's coordinators, and each node \
             receives those of the segments that it works on",
        );
    }
}
