//! Tests `obelysk secrets` end to end, including interoperability with Debian's `age`: each tool
//! decrypts the other's files.

use crate::toy::{RunOutput, TestHome};
use obelysk_test_support::http::{MockServer, Response};
use std::io::{BufReader, Read as _, Write as _};
use std::process::{Command, Stdio};
use std::time::Duration;

/// A `.env` file with a byte order mark, CRLF line endings, a comment and a quoted export.
const ENV_FILE: &[u8] =
    b"\xef\xbb\xbf# tokens\r\nSTARKNET_PRIVATE_KEY=0x5ec2e7\r\nexport HF_TOKEN='a b'\r\n";

/// Runs an `obelysk secrets` subcommand with `key` (a passphrase or secret key) in
/// `OBELYSK_SECRETS_KEY`.
fn run_secrets(home: &TestHome, key: &str, args: &[&str]) -> RunOutput {
    home.command(&[&["secrets"], args].concat())
        .env("OBELYSK_SECRETS_KEY", key)
        .output()
        .expect("runs")
        .into()
}

/// Returns a new `age` secret key and its public key, both of the post-quantum kind.
pub fn age_key_pair() -> (String, String) {
    let identity = age::pq::Identity::generate();
    (
        age::secrecy::ExposeSecret::expose_secret(&identity.to_string()).to_owned(),
        identity.to_public().to_string(),
    )
}

/// Returns whether `age` is installed, so that `test` can be skipped without it. Panics instead if
/// `REQUIRE_AGE=1`.
pub fn age_is_installed(test: &str) -> bool {
    let installed = Command::new("age")
        .arg("--version")
        .output()
        .is_ok_and(|output| output.status.success());
    assert!(
        installed || std::env::var("REQUIRE_AGE").as_deref() != Ok("1"),
        "REQUIRE_AGE=1, and there is no `age` on PATH"
    );
    if !installed {
        eprintln!("{test}: skipped without `age` (apt-get install age)");
    }
    installed
}

/// Delay between a prompt and typing the reply. Input that arrives before the command reads the
/// terminal is discarded.
const TYPING_DELAY: Duration = Duration::from_millis(700);

/// Runs a command line in a pseudo-terminal and answers each prompt with the next line of
/// `replies`. Returns whether the command succeeded, and its output.
fn run_in_terminal(home: &TestHome, command: &str, replies: &[&str]) -> (bool, String) {
    let mut child = Command::new("script")
        .args([
            "-qec",
            &format!("timeout --foreground 100 {command}"),
            "/dev/null",
        ])
        .current_dir(home.path(""))
        .env_remove("OBELYSK_SECRETS_KEY")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("`script` is installed");
    // Keep stdin open, so that the command does not see the end of input.
    let mut keyboard = child.stdin.take().expect("piped");
    let mut screen = Vec::new();
    let mut lines = replies.iter();
    for byte in BufReader::new(child.stdout.take().expect("piped")).bytes() {
        screen.push(byte.expect("readable"));
        if screen.ends_with(b": ")
            && let Some(line) = lines.next()
        {
            std::thread::sleep(TYPING_DELAY);
            keyboard
                .write_all(format!("{line}\n").as_bytes())
                .expect("typed");
        }
    }
    (
        child.wait().expect("ends").success(),
        String::from_utf8_lossy(&screen).into_owned(),
    )
}

#[test]
#[ignore = "slow"]
fn a_file_round_trips_only_with_the_right_passphrase() {
    let home = TestHome::empty();
    home.write(".env", ENV_FILE);
    let output = run_secrets(&home, "horse", &["encrypt", ".env", "--json"])
        .expect(0)
        .json();
    assert_eq!(output["file"], ".env.age");
    assert!(
        home.read(".env.age")
            .starts_with(b"-----BEGIN AGE ENCRYPTED FILE-----")
    );
    assert_eq!(
        run_secrets(&home, "horse", &["decrypt", ".env.age"])
            .expect(0)
            .stdout
            .as_bytes(),
        ENV_FILE
    );
    // Deriving a key at the command's work factor takes seconds, so continue with a weaker file.
    let mut recipient = age::scrypt::Recipient::new("horse".into());
    recipient.set_work_factor(10);
    let weaker = age::encrypt_and_armor(&recipient, ENV_FILE).expect("encrypts");
    home.write(".env.age", weaker.as_bytes());
    assert_eq!(
        run_secrets(&home, "horse", &["names", ".env.age"])
            .expect(0)
            .stdout,
        "STARKNET_PRIVATE_KEY\nHF_TOKEN\n"
    );

    for (key, args, reason) in [
        (
            "mule",
            &["decrypt", ".env.age", "--out", "plain"][..],
            "the passphrase is wrong",
        ),
        ("", &["decrypt", ".env.age"], "set OBELYSK_SECRETS_KEY"),
        ("horse", &["encrypt", ".env"], "--replace"),
        ("horse", &["encrypt", ".env.age"], "encrypted already"),
        ("horse", &["encrypt", "-"], "--out FILE"),
        ("horse", &["decrypt", ".env"], "was not written by `age`"),
        ("horse", &["decrypt", "nothing"], "nothing"),
        (
            "horse",
            &["encrypt", ".env", "--out", "x", "--recipient", "age1x"],
            "begins with age1",
        ),
    ] {
        let refused = run_secrets(&home, key, args).expect(2);
        assert!(
            refused.stderr.contains(reason) && !refused.stderr.contains("5ec2e7"),
            "{}",
            refused.stderr
        );
    }
    assert!(!home.path("plain").exists() && !home.path("x").exists());
    run_secrets(&home, "horse", &["decrypt", ".env.age", "--out", "plain"]).expect(0);
    let mode = std::os::unix::fs::PermissionsExt::mode(
        &std::fs::metadata(home.path("plain"))
            .expect("exists")
            .permissions(),
    );
    assert_eq!(
        (home.read("plain"), mode & 0o777),
        (ENV_FILE.to_vec(), 0o600)
    );

    let rotate_to = |new_passphrase: &str| {
        let mut command = home.command(&["secrets", "rotate", ".env.age"]);
        command
            .env("OBELYSK_SECRETS_KEY", "horse")
            .env("OBELYSK_SECRETS_NEW_KEY", new_passphrase)
            .output()
            .expect("runs")
    };
    RunOutput::from(rotate_to("battery")).expect(0);
    RunOutput::from(rotate_to("staple")).expect(2);
    run_secrets(&home, "horse", &["decrypt", ".env.age"]).expect(2);
    assert_eq!(
        run_secrets(&home, "battery", &["decrypt", ".env.age"])
            .expect(0)
            .stdout
            .as_bytes(),
        ENV_FILE
    );
}

#[test]
fn a_rotation_killed_mid_write_leaves_the_file_intact() {
    let home = TestHome::empty();
    let (old_key, old_public_key) = age_key_pair();
    let (new_key, new_public_key) = age_key_pair();
    let text = "A=0123456789abcdef\n".repeat(2000);
    home.write(".env", text.as_bytes());
    run_secrets(
        &home,
        "",
        &["encrypt", ".env", "--recipient", &old_public_key],
    )
    .expect(0);
    let original_file = home.read(".env.age");
    // With this limit the kernel kills the process when it writes a file beyond `bytes` bytes.
    let rotate = |bytes: usize| {
        let mut command = Command::new("prlimit");
        command.args([
            &format!("--fsize={bytes}"),
            "--core=0",
            env!("CARGO_BIN_EXE_obelysk"),
            "secrets",
            "rotate",
            ".env.age",
        ]);
        command
            .args(["--recipient", &new_public_key])
            .current_dir(home.path(""))
            .env("OBELYSK_SECRETS_KEY", &old_key);
        command.output().expect("`prlimit` is installed").status
    };
    // Every header has a stanza of random length, so the new file may be some hundred bytes
    // shorter.
    for bytes in [
        0,
        1,
        4096,
        original_file.len() / 2,
        original_file.len() - 1024,
    ] {
        let status = rotate(bytes);
        assert!(
            std::os::unix::process::ExitStatusExt::signal(&status).is_some(),
            "{bytes}: {status}"
        );
        assert_eq!(home.read(".env.age"), original_file, "{bytes}");
    }
    assert!(rotate(original_file.len() * 2).success());
    run_secrets(&home, &old_key, &["decrypt", ".env.age"]).expect(2);
    assert_eq!(
        run_secrets(&home, &new_key, &["decrypt", ".env.age"])
            .expect(0)
            .stdout,
        text
    );
}

#[test]
#[ignore = "slow"]
fn encrypted_files_interoperate_with_age_in_both_directions() {
    if !age_is_installed("secrets") {
        return;
    }
    let home = TestHome::empty();
    home.write(".env", ENV_FILE);
    let run_program = |program: &str, args: &[&str]| {
        let output = Command::new(program)
            .args(args)
            .current_dir(home.path(""))
            .output()
            .expect("runs");
        assert!(
            output.status.success(),
            "{program} {args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        output.stdout
    };
    // Encrypt to a public key.
    run_program("age-keygen", &["-o", "key.txt"]);
    let public_key =
        String::from_utf8(run_program("age-keygen", &["-y", "key.txt"])).expect("text");
    run_secrets(
        &home,
        "",
        &["encrypt", ".env", "--recipient", public_key.trim()],
    )
    .expect(0);
    assert_eq!(
        run_program("age", &["-d", "-i", "key.txt", ".env.age"]),
        ENV_FILE
    );
    for format_flag in ["-a", "-e"] {
        run_program(
            "age",
            &[
                format_flag,
                "-r",
                public_key.trim(),
                "-o",
                "theirs.age",
                ".env",
            ],
        );
        let decrypted = run_secrets(
            &home,
            "",
            &["decrypt", "theirs.age", "--identity", "key.txt"],
        )
        .expect(0);
        assert_eq!(decrypted.stdout.as_bytes(), ENV_FILE);
    }
    let secret = String::from_utf8(home.read("key.txt")).expect("text");
    let secret = secret.lines().last().expect("a key");
    assert_eq!(
        run_secrets(&home, secret, &["decrypt", "theirs.age"])
            .expect(0)
            .stdout
            .as_bytes(),
        ENV_FILE
    );

    // Encrypt with a passphrase. Both tools prompt for it only in a terminal.
    let obelysk_secrets = format!("{} secrets", env!("CARGO_BIN_EXE_obelysk"));
    let (succeeded, screen) = run_in_terminal(
        &home,
        &format!("{obelysk_secrets} encrypt .env --out ours.age"),
        &["correct horse", "correct horse"],
    );
    assert!(succeeded, "{screen}");
    let (succeeded, screen) = run_in_terminal(&home, "age -d ours.age", &["correct horse"]);
    assert!(succeeded && screen.contains("0x5ec2e7"), "{screen}");
    let (succeeded, screen) = run_in_terminal(
        &home,
        "age -p -o theirs.age .env",
        &["correct horse", "correct horse"],
    );
    assert!(succeeded, "{screen}");
    let (succeeded, screen) = run_in_terminal(
        &home,
        &format!("{obelysk_secrets} decrypt theirs.age"),
        &["correct horse"],
    );
    assert!(succeeded && screen.contains("0x5ec2e7"), "{screen}");
    let (succeeded, screen) = run_in_terminal(
        &home,
        &format!("{obelysk_secrets} encrypt .env --out typo.age"),
        &["correct horse", "correct house"],
    );
    assert!(
        !succeeded && screen.contains("the passphrases differ") && !home.path("typo.age").exists(),
        "{screen}"
    );
}

#[test]
fn chain_commands_read_their_variables_from_an_encrypted_file() {
    let home = TestHome::empty();
    let server = MockServer::start(|_| Response::new(200, "{}"));
    let address = server.address();
    // The file uses the variable's older name, and also sets `PATH`, which must not reach the
    // environment.
    home.write(
        ".env",
        format!("STARKNET_RPC=http://{address}/path-5ec2e7\nPATH=/nowhere\n").as_bytes(),
    );
    run_secrets(&home, "horse", &["encrypt", ".env"]).expect(0);
    let mut command = home.command(&[
        "chain",
        "status",
        "--network",
        "devnet",
        "--secrets",
        ".env.age",
    ]);
    command
        .env("OBELYSK_SECRETS_KEY", "horse")
        .env_remove("OBELYSK_RPC");
    let failed = RunOutput::from(command.output().expect("runs"));
    assert!(
        failed.code != Some(0) && !failed.stderr.contains("5ec2e7"),
        "{}",
        failed.stderr
    );
    assert!(server.requests()[0].head.starts_with("POST /path-5ec2e7 "));
}
