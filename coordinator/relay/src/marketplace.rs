//! Serves the two routes of the BitSage marketplace, so that its clients can use a relay. Fields
//! that the relay has no use for, such as an email address, are ignored and not stored.

use crate::body::BodyReader;
use crate::error::RequestError;
use crate::parts::{is_age_file, sha256};
use crate::report::{NewFile, NewReport, Report};
use crate::routes::Shared;
use crate::service::presented_key;
use crate::storage::Storage;
use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use obelysk_endpoint::web::{ApiError, json_response};
use serde::Deserialize;
use serde_json::json;

/// Maximum size of a registration, which holds a few short names.
const MAX_REGISTRATION_BYTES: u32 = 4 << 10;
/// Maximum size of an upload, which is parsed in memory. Larger reports are uploaded in parts.
const MAX_UPLOAD_BYTES: u32 = 16 << 20;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Registration {
    machine_id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Upload {
    /// The report's only file, in base64.
    data: String,
    audit_id: String,
    model_name: Option<String>,
}

pub async fn register(
    State(service): Shared,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let mut body = BodyReader::new(body, MAX_REGISTRATION_BYTES);
    let registration = body.json::<Registration>(&service.marketplace_budget).await;
    body.finish().await;
    let (registration, _permit) = registration?;
    let secret = presented_key(&headers).ok_or(RequestError::RegistrationClosed)?;
    let key =
        service.run(move |service| service.owners.register(&secret, &registration.machine_id));
    Ok(json_response(&match key.await? {
        Some(key) => json!({
            "status": "created",
            "apiKey": key,
            "message": format!("Your reports will be listed at {}/storage", service.url),
        }),
        None => json!({ "status": "existing", "message": "This machine already has a key." }),
    }))
}

pub async fn upload(
    State(service): Shared,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let mut body = BodyReader::new(body, MAX_UPLOAD_BYTES);
    let result = async {
        let owner = service.authenticate(&headers).await?;
        let (upload, _permit) = body.json::<Upload>(&service.marketplace_budget).await?;
        let stored = service.run(move |service| {
            store(&service.storage, &owner, upload).inspect(|_| service.wake_forwarder())
        });
        stored.await
    }
    .await;
    body.finish().await;
    let id = result?.id;
    // There is no `arweaveTxId`, because forwarding happens later, if at all.
    let address = format!("{}/api/v1/relay/reports/{id}/files/0", service.url);
    Ok(json_response(&json!({ "id": id, "gatewayUrl": address })))
}

fn store(storage: &Storage, owner: &str, upload: Upload) -> Result<Report, RequestError> {
    let bytes = data_encoding::BASE64
        .decode(upload.data.as_bytes())
        .map_err(|error| RequestError::Invalid(format!("`data` is not base64: {error}")))?;
    let name = if is_age_file(&bytes) {
        "report.age"
    } else {
        "report.json"
    };
    let announced = NewReport {
        name: upload.audit_id,
        model: upload.model_name,
        forward_unencrypted: false,
        files: vec![NewFile {
            name: name.to_owned(),
            size: bytes.len() as u64,
            sha256: sha256(&bytes),
        }],
    };
    let id = storage.begin(owner, announced)?.id;
    match storage.append(owner, &id, 0, 0, &bytes) {
        Ok(_) => {}
        // An earlier attempt wrote some or all of the same bytes.
        Err(RequestError::WrongOffset(received)) if received < bytes.len() as u64 => {
            storage.append(owner, &id, 0, received, &bytes[received as usize..])?;
        }
        Err(RequestError::WrongOffset(_)) => {}
        Err(error) => return Err(error),
    }
    storage.commit(owner, &id)
}
