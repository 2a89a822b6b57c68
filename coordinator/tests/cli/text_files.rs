//! Tests that settings and credentials are read as people save them, or refused with the cause, and
//! that printed commands survive any file name.

use crate::toy::TestHome;
use obelysk_net::identity::write_private;

fn utf16(text: &str) -> Vec<u8> {
    let marked = format!("\u{feff}{text}");
    marked.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[track_caller]
fn assert_refused(home: &TestHome, line: &str, cause: &str) {
    let output = home.run(&line.split(' ').collect::<Vec<_>>()).expect(2);
    assert!(output.stderr.contains(cause), "{line}: {}", output.stderr);
}

#[test]
fn settings_are_read_in_any_marked_encoding() {
    let home = TestHome::empty();
    let serve = "coordinator serve --listen 127.0.0.1:0 --config settings.toml";
    // An unknown setting shows that the file was read, and starts no coordinator.
    for bytes in [utf16("leese_ms = 1\r\n"), "\u{feff}leese_ms = 1".into()] {
        home.write("settings.toml", &bytes);
        assert_refused(&home, serve, "unknown field `leese_ms`");
    }
    home.write("settings.toml", b"\n# Andr\xe9\n");
    assert_refused(&home, serve, "settings.toml: line 2 is neither UTF-8");
}

#[test]
fn a_broken_credential_and_an_impossible_name_are_refused_with_their_cause() {
    let home = TestHome::empty();
    for (bytes, cause) in [
        (Vec::new(), "admin.toml is not a credential"),
        (utf16("version = 1"), "admin.toml is not a credential"),
        (b"v\0".to_vec(), "admin.toml: line 1 is neither UTF-8"),
    ] {
        write_private(&home.path("admin.toml"), &bytes).unwrap();
        assert_refused(&home, "cluster client list --admin admin.toml", cause);
    }
    assert_refused(&home, "cluster client create a\nb", "no line break");
}

#[test]
fn the_printed_verify_command_quotes_its_file() {
    let home = TestHome::with_toy();
    let file = "my proof $(date).obk";
    let prove = ["prove", "--model", "toy", "--ids", "1,2", "--out", file];
    let printed = home.run(&prove).expect(0).stdout;
    let expected = "obelysk verify 'my proof $(date).obk' --model toy";
    assert!(printed.contains(expected), "{printed}");
}
