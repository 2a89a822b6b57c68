//! Translates S3 error responses into messages that give the cause and the remedy.

use super::bucket_config::BucketLocation;
use super::objects::Fault;

/// Maximum number of characters quoted from the server's response.
const MAX_EXCERPT_CHARS: usize = 300;

/// Extracts the S3 error code from a response.
pub(super) fn error_code(text: &str) -> Option<&str> {
    let (_, rest) = text.split_once("<Code>")?;
    rest.split_once("</Code>").map(|(code, _)| code)
}

/// Classifies an error by its S3 code, or by the response text if there is no code.
pub(super) fn classify(code: Option<&str>, text: &str, location: &BucketLocation) -> Fault {
    let bucket = &location.bucket;
    let server = location.server();
    match code {
        Some("NoSuchBucket") => Fault::Refused(format!(
            "{server} has no bucket `{bucket}`; create it, or correct the setting `store`"
        )),
        Some(
            code @ ("InvalidAccessKeyId"
            | "SignatureDoesNotMatch"
            | "InvalidToken"
            | "ExpiredToken"
            | "NotSignedUp"),
        ) => Fault::Refused(format!(
            "{server} refuses the key ({code}); correct AWS_ACCESS_KEY_ID and \
             AWS_SECRET_ACCESS_KEY, or the file in `store_credentials`"
        )),
        Some(code @ ("AccessDenied" | "AllAccessDisabled")) => Fault::Refused(format!(
            "{server} does not let this key use the bucket `{bucket}` ({code}); allow it to list \
             the bucket and to read, write and delete objects and uploads there"
        )),
        Some("RequestTimeTooSkewed") => Fault::Refused(format!(
            "{server} reports that this machine's clock is off by more than 15 minutes; set the \
             clock and keep it synchronised with NTP"
        )),
        Some(
            "PermanentRedirect"
            | "AuthorizationHeaderMalformed"
            | "IllegalLocationConstraintException",
        ) => Fault::Refused(format!(
            "the bucket `{bucket}` is not in this region; correct `store_region` or \
             `store_endpoint`"
        )),
        Some(
            "SlowDown" | "TooManyRequests" | "InternalError" | "ServiceUnavailable"
            | "RequestTimeout",
        ) => Fault::Unreachable(format!(
            "{server} is overloaded or down ({})",
            code.unwrap_or_default()
        )),
        Some("QuotaExceeded" | "StorageFull" | "XMinioStorageFull") => Fault::Full,
        Some(code) => Fault::Failed(format!("{server} responded with {code}: {}", excerpt(text))),
        None if text.contains("error sending request")
            || text.contains("timed out")
            || text.contains("HTTP error") =>
        {
            Fault::Unreachable(format!("{server} cannot be reached: {}", excerpt(text)))
        }
        None if text.contains("status code: 403") || text.contains("403 Forbidden") => {
            Fault::Refused(format!(
                "{server} refuses this key; check the credentials and their permissions on the \
                 bucket `{bucket}`"
            ))
        }
        None if ["301", "302", "303", "307", "308"]
            .iter()
            .any(|status| text.contains(&format!("status code: {status}"))) =>
        {
            Fault::Refused(format!(
                "{server} responded with a redirect, which is not followed; correct \
                 `store_region` or `store_endpoint`"
            ))
        }
        // The prefix "5" matches every 5xx status.
        None if ["5", "402", "429"]
            .iter()
            .any(|status| text.contains(&format!("status code: {status}"))) =>
        {
            Fault::Unreachable(format!("{server} is down: {}", excerpt(text)))
        }
        None => Fault::Failed(excerpt(text)),
    }
}

fn excerpt(text: &str) -> String {
    let one_line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    one_line.chars().take(MAX_EXCERPT_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_configuration_error_names_its_remedy() {
        let location = BucketLocation::parse("s3://models/a", "http://127.0.0.1:9000", "")
            .expect("valid location");
        let response = |code: &str| {
            format!("Server returned non-2xx status code: 403: <Error><Code>{code}</Code></Error>")
        };
        for (code, expected) in [
            ("NoSuchBucket", "create it"),
            ("SignatureDoesNotMatch", "AWS_SECRET_ACCESS_KEY"),
            ("AccessDenied", "allow it to list"),
            ("RequestTimeTooSkewed", "NTP"),
            ("AuthorizationHeaderMalformed", "store_region"),
        ] {
            let text = response(code);
            let fault = classify(error_code(&text), &text, &location);
            assert!(
                matches!(&fault, Fault::Refused(cause) if cause.contains(expected)),
                "{fault:?}"
            );
        }
        assert!(matches!(
            classify(Some("SlowDown"), "", &location),
            Fault::Unreachable(_)
        ));
        let long = "x".repeat(10_000);
        assert!(
            matches!(classify(None, &long, &location), Fault::Failed(cause) if cause.len() == MAX_EXCERPT_CHARS)
        );
    }
}
