//! Checks a node's join token and stored identity (its key and cluster certificate), and whether
//! another process or folder uses the same identity.

use super::Check;
use obelysk_files::FileLock;
use obelysk_net::identity::{
    Credential, MAX_CREDENTIAL_BYTES, NodeKeyId, Token, read_private_text, unix_now,
};
use std::fs::File;
use std::path::Path;

/// Maximum number of node folders searched for copies of an identity.
const MAX_FOLDERS: usize = 256;

/// Loads the identity stored in `state`, if any, and adds a check of its certificate's remaining
/// lifetime.
pub(crate) fn load_identity(
    state: &Path,
    token: Option<&Token>,
    checks: &mut Vec<Check>,
) -> Option<Credential> {
    let path = state.join("identity.toml");
    let loaded_credential = read_private_text(&path, MAX_CREDENTIAL_BYTES)
        .and_then(|text| text.map(|text| Credential::from_text(&text)).transpose());
    match loaded_credential {
        Ok(None) => None,
        Ok(Some(credential)) => {
            checks.push(check_certificate(&credential, token, unix_now()));
            Some(credential)
        }
        Err(error) => {
            let remedy = format!(
                "make {} readable only by this user, or remove it and join again with a new token",
                path.display()
            );
            checks.push(Check::failed("identity", error, remedy));
            None
        }
    }
}

/// Checks the certificate's remaining lifetime at Unix time `now`. Expiry is only a warning if
/// there is a join token with which to join again.
fn check_certificate(credential: &Credential, token: Option<&Token>, now: u64) -> Check {
    let seconds_left = credential.expires_unix_s.saturating_sub(now);
    let lifetime = credential
        .expires_unix_s
        .saturating_sub(credential.issued_unix_s);
    if seconds_left == 0 {
        let detail = format!("node {}: the certificate has expired", credential.id());
        if token.is_some() {
            return Check::warned(
                "identity",
                detail,
                "`node join` will use the token, and this machine will get a new node id",
            );
        }
        return Check::failed(
            "identity",
            detail,
            "join again with a new token; if the clock is wrong, set it first",
        );
    }
    let detail = format!(
        "node {}, certificate valid for another {seconds_left} s",
        credential.id()
    );
    if seconds_left < lifetime / 4 {
        let remedy = "the certificate is renewed halfway through its lifetime, but only while the \
                      node is connected: start the node now, or it will need a new token";
        return Check::warned("identity", detail, remedy);
    }
    Check::passed("identity", detail)
}

/// Checks that a token has not expired, according to this machine's clock.
pub(crate) fn token(token: &Token) -> Check {
    let seconds_left = token.expires_unix_s.saturating_sub(unix_now());
    if seconds_left > 0 {
        Check::passed(
            "token",
            format_args!(
                "{}, valid for another {seconds_left} s by this machine's clock",
                token.id
            ),
        )
    } else {
        let remedy = "make a new one with `obelysk cluster token create`, or set the clock";
        Check::failed("token", "it has expired by this machine's clock", remedy)
    }
}

/// Checks that the join token and the identity belong to the same cluster, by comparing their pins
/// (fingerprints of the cluster's certificate authority).
pub(crate) fn check_pins(credential: &Credential, token: Option<&Token>) -> Option<Check> {
    let token = token?;
    Some(if token.pin == credential.pin {
        Check::passed("pin", "token and identity name the same authority")
    } else {
        let detail = "the token and the stored identity belong to different clusters";
        Check::warned(
            "pin",
            detail,
            "`node join` with this token leaves the old cluster; pass another --state to stay in \
             both",
        )
    })
}

/// Warns if a running process is using the identity. This only tries and releases the lock, and
/// creates no file.
pub(crate) fn check_in_use(state: &Path) -> Option<Check> {
    let file = File::open(state.join("lock")).ok()?;
    match FileLock::try_from_file(file) {
        Ok(None) => {
            let detail = format!(
                "a running process is using the identity in {}",
                state.display()
            );
            Some(Check::warned(
                "in use",
                detail,
                "do not start a second one; give it another --name or --state",
            ))
        }
        Ok(Some(_)) | Err(_) => None,
    }
}

/// Fails if another node folder in this home folder holds the same identity.
pub(crate) fn check_copies(root: &Path, state: &Path, id: NodeKeyId) -> Option<Check> {
    let folders = std::fs::read_dir(root.join("nodes"))
        .into_iter()
        .flatten()
        .flatten()
        .take(MAX_FOLDERS);
    let has_same_id = |path: &Path| {
        let text = read_private_text(&path.join("identity.toml"), MAX_CREDENTIAL_BYTES)
            .ok()
            .flatten();
        text.and_then(|text| Credential::from_text(&text).ok())
            .is_some_and(|credential| credential.id() == id)
    };
    let own_folder = state.canonicalize().ok();
    let duplicate = folders
        .map(|entry| entry.path())
        .find(|path| path.canonicalize().ok() != own_folder && has_same_id(path))?;
    Some(Check::failed(
        "copies",
        format_args!("{} holds the same identity", duplicate.display()),
        "two nodes with the same identity disconnect each other: remove it from one folder, and \
         let that node join again with a token",
    ))
}
