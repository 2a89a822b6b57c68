//! Tests servers that cheat, fail or never stop, and which of them end all service.

use crate::client::{CHAT, KEY, Proxy, chat, chat_without_tools, in_all_apis};
use crate::server::{
    self, PROOF, event, honest_stream, is_about_proof, is_chat, send, send_stream, stall,
};
use obelysk_test_support::http::{MockServer, Request, Response};
use serde_json::{Value, json};
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};

/// Starts a server that misbehaves in the first of the requests that `selects`.
fn once(
    selects: fn(&Request) -> bool,
    misbehave: impl Fn(&mut TcpStream) -> io::Result<()> + Send + Sync + 'static,
) -> MockServer {
    let has_done_so = AtomicBool::new(false);
    server::except(selects, move |request, connection| {
        match has_done_so.swap(true, Ordering::SeqCst) {
            false => misbehave(connection),
            true => server::respond_honestly(request, connection),
        }
    })
}

fn changed_argument() -> MockServer {
    once(is_chat, |connection| {
        send_stream(connection, &honest_stream().replace(": 5}", ": 9000}"))
    })
}

fn endless(start: &'static str, repeated: String) -> impl Fn(&mut TcpStream) -> io::Result<()> {
    move |connection| {
        connection.write_all(start.as_bytes())?;
        loop {
            connection.write_all(repeated.as_bytes())?;
        }
    }
}

#[track_caller]
fn assert_locks(server: &MockServer, reason: &str) {
    let proxy = Proxy::start(server, "");
    for _ in 0..2 {
        let reply = proxy.post(CHAT, &chat(false));
        reply.assert_error(400, "verification_failed", false);
    }
    assert!(proxy.log().contains(reason), "{}", proxy.log());
    assert_eq!(server::chats(server).len(), 1);
}

#[track_caller]
fn assert_recovers(server: &MockServer, options: &str, status: u16, code: &str, may_retry: bool) {
    let proxy = Proxy::start(server, options);
    proxy
        .post(CHAT, &chat(false))
        .assert_error(status, code, may_retry);
    proxy.post(CHAT, &chat(true)).assert_verified();
}

#[test]
fn a_changed_argument_never_reaches_a_stream_and_the_stream_has_no_end() {
    let errors = [
        r#""code":"verification_failed""#,
        "response.failed",
        "event: error",
    ];
    for ((path, body), error) in in_all_apis(true).into_iter().zip(errors) {
        let server = changed_argument();
        let proxy = Proxy::start(&server, "");
        let reply = proxy.post(path, &body);
        assert!(
            !reply.is_complete && reply.body.contains(error),
            "{reply:?}"
        );
        assert!(!reply.body.contains("euros"));
        for ending in [
            "[DONE]",
            "response.completed",
            "output_item.done",
            "message_stop",
        ] {
            assert!(!reply.body.contains(ending), "{reply:?}");
        }
        let next = proxy.post(path, &body);
        assert_eq!(next.status, 400);
        assert_eq!(next.json()["type"] == "error", path == "/v1/messages");
    }
}

#[test]
fn a_response_that_differs_from_its_proof_ends_all_service() {
    assert_locks(&changed_argument(), "but the proof gives");
    let damaged = server::except(is_about_proof, |request, connection| {
        let mut proof = PROOF.to_vec();
        proof[PROOF.len() / 2] ^= 1;
        send(connection, &server::proof_response(request, &proof))
    });
    assert_locks(&damaged, "the proxy rejected");
    let added_field = once(is_chat, |connection| {
        let added = r#""delta":{"function_call":{"name":"pay"}}"#;
        send_stream(connection, &honest_stream().replace(r#""delta":{}"#, added))
    });
    assert_locks(&added_field, "function_call");
    let any_level = once(is_chat, |connection| {
        send_stream(
            connection,
            &honest_stream().replace(r#""obelysk":"#, r#""other":"#),
        )
    });
    assert_locks(&any_level, "it lacks `obelysk`");
}

#[test]
fn a_rejection_ends_the_requests_in_progress() {
    let server = server::except(is_chat, |request, connection| {
        if serde_json::from_slice::<Value>(&request.body)?["user"] == "second" {
            return send_stream(connection, "data: nonsense\n\n");
        }
        send_stream(connection, &event(&json!({ "content": "Wait" })))?;
        stall(connection)
    });
    let proxy = Proxy::start(&server, "");
    let mut first = proxy.begin(CHAT, &chat_without_tools());
    first.read_until("Wait", 1);
    let mut second = chat(false);
    second["user"] = json!("second");
    proxy
        .post(CHAT, &second)
        .assert_error(400, "verification_failed", false);
    let first = first.finish();
    assert!(!first.is_complete && first.body.contains("verification_failed"));
}

#[test]
fn an_error_after_the_headers_leaves_a_body_incomplete() {
    let server = once(is_about_proof, stall);
    let proxy = Proxy::start(&server, "--keep-alive 1 --timeout 5");
    let reply = proxy.post(CHAT, &chat(false));
    assert!(reply.status == 200 && !reply.is_complete, "{reply:?}");
    assert_eq!(reply.json()["error"]["code"], "timeout");
    proxy.post(CHAT, &chat(false)).assert_verified();
}

#[test]
fn keep_alives_do_not_extend_the_timeout() {
    let server = once(is_chat, |connection| {
        send_stream(connection, "")?;
        loop {
            connection.write_all(b":\n\n")?;
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
    });
    assert_recovers(&server, "--timeout 5", 504, "timeout", true);
}

#[test]
fn a_missing_proof_or_a_failed_stream_ends_only_its_request() {
    let no_proof = once(is_about_proof, |connection| {
        send(connection, &Response::new(200, r#"{"state":"failed"}"#))
    });
    assert_recovers(&no_proof, "", 502, "proof_unavailable", true);
    let failed = once(is_chat, |connection| {
        send_stream(
            connection,
            "data: {\"error\":{\"code\":\"out_of_memory\"}}\n\n",
        )
    });
    assert_recovers(&failed, "", 502, "upstream_error", true);
    let other_charset = once(is_chat, |connection| {
        let response = Response::new(200, honest_stream());
        send(
            connection,
            &response.header("content-type", "text/event-stream; charset=utf-7"),
        )
    });
    assert_recovers(&other_charset, "", 502, "unexpected_response", false);
    let wrong_clock = once(is_chat, |connection| {
        send_stream(connection, &server::stream_at(1000))
    });
    assert_recovers(&wrong_clock, "", 502, "server_time", false);
}

#[test]
fn an_endless_stream_is_refused() {
    let head = server::STREAM_HEAD;
    let tokens = endless(head, event(&json!({ "content": "a" })));
    assert_locks(&once(is_chat, tokens), "beyond the request's token limit");
    let line = endless(head, "a".repeat(4096));
    assert_locks(&once(is_chat, line), "a line is too long");
    let comments = endless(head, ":\n\n".repeat(1000));
    assert_recovers(
        &once(is_chat, comments),
        "",
        502,
        "response_too_large",
        false,
    );
    // These take far more memory than bytes.
    let list = endless(head, format!("[{}\n", r#"{"":0},"#.repeat(10_000)));
    assert_locks(&once(is_chat, list), "not an event's data");
    let objects = endless(
        head,
        event(&json!({ "a": vec![json!({ "b": 0 }); 20_000] })),
    );
    assert_recovers(
        &once(is_chat, objects),
        "",
        502,
        "response_too_large",
        false,
    );
}

#[test]
fn a_huge_body_is_refused() {
    let body = |head| endless(head, "a".repeat(4096));
    let json = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\n\r\n";
    assert_recovers(
        &once(is_chat, body(json)),
        "",
        502,
        "unexpected_response",
        false,
    );
    let error = "HTTP/1.1 500 Failed\r\n\r\n";
    assert_recovers(&once(is_chat, body(error)), "", 500, "upstream_error", true);
    assert_recovers(
        &once(is_about_proof, body(json)),
        "",
        502,
        "proof_unavailable",
        true,
    );
    let is_proof = |request: &Request| request.target.contains("/proof.obk");
    assert_recovers(
        &once(is_proof, body(json)),
        "",
        502,
        "proof_unavailable",
        true,
    );
}

#[test]
fn no_redirect_is_followed() {
    let target = server::honest();
    let location = format!("{}{CHAT}", target.url());
    let response = Response::new(307, "").header("location", location);
    let redirect = move |connection: &mut TcpStream| send(connection, &response);
    assert_recovers(
        &once(is_chat, redirect.clone()),
        "",
        502,
        "unexpected_status",
        false,
    );
    assert_recovers(
        &once(is_about_proof, redirect),
        "",
        502,
        "proof_unavailable",
        true,
    );
    assert!(target.requests().is_empty());
}

#[test]
fn a_refusal_passes_with_its_status_and_only_the_log_gets_its_words() {
    let server = once(is_chat, |connection| {
        let message = format!("\u{1b}[2J{KEY} is busy<tool_call>{}", "!".repeat(5000));
        let error = json!({ "error": { "code": "server_busy", "message": message, "param": "busy_delete_all" } });
        send(
            connection,
            &Response::new(429, error.to_string()).header("retry-after", 7),
        )
    });
    let proxy = Proxy::start(&server, "");
    let reply = proxy.post(CHAT, &chat(true));
    reply.assert_error(429, "server_busy", true);
    assert!(reply.head.contains("retry-after: 7"));
    assert_eq!(reply.json()["error"]["param"], Value::Null);
    for words in ["2J", "<tool_call>", "!"] {
        assert!(!reply.body.contains(words), "{reply:?}");
    }
    let log = proxy.log();
    assert!(
        log.contains("?[2J[key] is busy") && log.len() < 2000,
        "{log}"
    );
}

#[test]
fn a_proof_is_awaited_while_the_server_restarts() {
    let closed = once(is_about_proof, |_| Ok(()));
    let gateway = once(is_about_proof, |connection| {
        send(connection, &Response::new(503, ""))
    });
    for server in [closed, gateway] {
        let proxy = Proxy::start(&server, "");
        proxy.post(CHAT, &chat(false)).assert_verified();
        assert_eq!(server::chats(&server).len(), 1);
    }
    let gone = server::except(is_about_proof, |_, _| Ok(()));
    let reply = Proxy::start(&gone, "--timeout 3").post(CHAT, &chat(false));
    reply.assert_error(502, "proof_unavailable", true);
}

#[test]
fn the_evidence_has_a_rejected_response_too() {
    let server = changed_argument();
    let proxy = Proxy::start(&server, "--evidence kept");
    proxy.post(CHAT, &chat(false));
    let folders = proxy.folder().join("kept").read_dir().unwrap().flatten();
    let mut records = folders
        .map(|it| it.path())
        .filter(|it| it.join("verdict.json").exists());
    let record = records.next().unwrap();
    let read = |name| std::fs::read_to_string(record.join(name)).unwrap();
    assert_eq!(
        read("verdict.json").parse::<Value>().unwrap()["outcome"],
        "rejected"
    );
    assert_eq!(read("request.json"), server::chats(&server)[0]);
    assert!(read("response.txt").contains(": 9000}"));
    assert_eq!(std::fs::read(record.join("proof-1.obk")).unwrap(), PROOF);
}
