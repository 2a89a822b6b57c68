//! Tests what `demo --continued` refuses. `.ci/run` runs the demo itself.

use crate::toy::TestHome;

#[test]
fn the_continued_demo_refuses_an_encoder_before_it_downloads_one() {
    let home = TestHome::empty();
    let output = home.run(&["demo", "--continued", "--model", "minilm"]);
    assert!(output.expect(2).stderr.contains("needs an LLM"));
}
