//! Verifies the golden response with files from honest and bad servers. `protocol/bindings/test` has
//! the table of verdicts.

use obelysk_sdk::{
    Mismatch, Model, ModelId, ResponseError, ResponseOptions, ResponseVerifier, WarningCode,
    verify_response,
};
use obelysk_test_support::http::{MockServer, Request, Response};
use std::io::Write as _;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const GOLDEN: &str = "../../tests/golden/response-1";

fn golden(name: &str) -> Vec<u8> {
    std::fs::read(format!("{GOLDEN}/{name}")).unwrap()
}

fn model_id() -> ModelId {
    Model::open(GOLDEN).unwrap().id()
}

/// The golden response's prompt has the time at which it was answered.
fn dated_verifier(server: &str) -> ResponseVerifier {
    ResponseVerifier::new(model_id())
        .strict(&[WarningCode::SERVER_TIME])
        .server(server)
}

fn file_of(request: &Request) -> &str {
    let path = request.target.split('?').next().unwrap();
    let name = path.rsplit('/').next().unwrap();
    if name.starts_with("prf_") {
        "state.json"
    } else {
        name
    }
}

#[test]
fn a_response_verifies_on_a_later_day_and_a_changed_one_is_rejected() {
    let server = MockServer::start(|request| match file_of(request) {
        "state.json" if request.method == "GET" => Response::new(200, r#"{"state": "not_asked"}"#),
        _ if request.header("content-type").is_none() => Response::new(415, ""),
        name => Response::new(200, golden(name)),
    });
    let response = String::from_utf8(golden("response.json")).unwrap();
    let refused = verify_response(golden("request.json"), &response, model_id(), &server.url());
    assert!(
        refused
            .unwrap_err()
            .to_string()
            .contains("allow server_time")
    );
    let verify = |body: &str| dated_verifier(&server.url()).verify(golden("request.json"), body);
    let verified = verify(&response).unwrap();
    assert!(verified.unverified.contains(&"created".to_owned()));
    assert!(verified.warnings.concat().contains("puts the time"));
    let error = verify(&response.replace("\"pay\"", "\"erase\"")).unwrap_err();
    let ResponseError::Rejected(Mismatch::Field { path, .. }) = error else {
        panic!("{error}");
    };
    assert_eq!(path, "choices[0].message.tool_calls[0].function.name");
}

#[test]
fn later_options_remove_neither_strictness_nor_the_log_key() {
    let verifier = ResponseVerifier::new(model_id())
        .strict(WarningCode::ALL)
        .files(GOLDEN)
        .proof(golden("proof.obk"));
    let verify = |verifier: ResponseVerifier| {
        let verifier = verifier.options(ResponseOptions::default());
        verifier.verify(golden("request.json"), golden("response.json"))
    };
    let codes = verify(verifier.clone()).unwrap().warning_codes;
    assert!(verify(verifier.clone().strict(&codes)).is_ok());
    assert!(matches!(
        verify(verifier.clone().strict(&[])),
        Err(ResponseError::Rejected(Mismatch::Warnings(refused))) if refused.codes() == codes
    ));
    let other_key = String::from_utf8(golden("../receipt-1/serve/log/key.pub")).unwrap();
    assert!(matches!(
        verify(verifier.log_key(other_key.parse().unwrap())),
        Err(ResponseError::Rejected(Mismatch::Receipt(_)))
    ));
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Endless,
    Huge,
    Wrong,
    Redirect,
    Drip,
}

/// Returns the error that a server with this fault in this file causes.
fn error_of(fault: Fault, file: &'static str, timeout: Duration) -> String {
    let server = MockServer::start_raw(move |request, stream| {
        assert_eq!(request.header("authorization"), Some("Bearer key"));
        let mut body = golden(file_of(request));
        let fault = (file_of(request) == file).then_some(fault);
        let head = match fault {
            Some(Fault::Huge) => "200 OK\r\nContent-Length: 1099511627776",
            Some(Fault::Redirect) => "307 Moved\r\nLocation: /config.json",
            _ => "200 OK",
        };
        if matches!(fault, Some(Fault::Wrong)) {
            body.reverse();
        }
        write!(stream, "HTTP/1.0 {head}\r\n\r\n")?;
        stream.write_all(&body)?;
        loop {
            match fault {
                Some(Fault::Endless) => stream.write_all(&[0; 1 << 14])?,
                Some(Fault::Drip) => {
                    stream.write_all(b" ")?;
                    std::thread::sleep(timeout / 10);
                }
                _ => return Ok(()),
            }
        }
    });
    let mut options = ResponseOptions::default();
    options.max_bytes = 8 << 20;
    let verifier = ResponseVerifier::new(model_id())
        .strict(WarningCode::ALL)
        .server(&server.url())
        .api_key("key")
        .options(options)
        .timeout(timeout);
    match verifier.verify(golden("request.json"), golden("response.json")) {
        Err(ResponseError::Unavailable(message)) => message,
        other => panic!("{fault:?} {file}: {other:?}"),
    }
}

#[test]
fn a_verifier_waits_through_a_restart_but_not_for_a_wrong_address() {
    let attempts = AtomicUsize::new(0);
    let server = MockServer::start_raw(move |request, stream| {
        let is_proof = file_of(request) == "proof.obk";
        let response = match is_proof.then(|| attempts.fetch_add(1, Ordering::SeqCst)) {
            Some(0) => return Ok(()),
            Some(1) => Response::new(503, ""),
            _ => Response::new(200, golden(file_of(request))),
        };
        stream.write_all(&response.to_bytes())
    });
    let verify =
        |url: &str| dated_verifier(url).verify(golden("request.json"), golden("response.json"));
    verify(&server.url()).unwrap();
    let closed = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr();
    let error = verify(&format!("http://{}/v1", closed.unwrap())).unwrap_err();
    assert!(error.to_string().contains("refused"), "{error}");
}

#[test]
fn a_bad_server_gives_an_error_and_no_verdict() {
    for file in [
        "manifest.json",
        "registered.obr",
        "tokenizer.json",
        "state.json",
        "proof.obk",
    ] {
        let wrong = if file == "state.json" {
            "invalid proof state"
        } else {
            "is not the"
        };
        for (fault, expected) in [
            (Fault::Endless, "larger than the limit"),
            (Fault::Huge, "larger than the limit"),
            (Fault::Redirect, ": 307"),
            (Fault::Wrong, wrong),
        ] {
            let error = error_of(fault, file, Duration::from_secs(60));
            assert!(error.contains(expected), "{fault:?} {file}: {error}");
        }
    }
    let error = error_of(Fault::Drip, "manifest.json", Duration::from_millis(300));
    assert!(error.contains("time"), "{error}");
}
