//! Tests batch files exported from a spreadsheet: the whole file is checked first, and each line is
//! paid once even if the run is interrupted and the file is edited.

use super::fault_proxy::{Fault, FaultProxy};
use super::user::{assert_fails, utf16};
use super::world::WalletFixture;
use serde_json::json;

pub async fn an_interrupted_batch_pays_each_line_once(world: &WalletFixture) {
    let karl = world.funded_wallet("karl", &["10", "10", "10"]).await;
    let lena = world.funded_wallet("lena", &[]).await;
    let relayer = world
        .start_relayer("--fee STRK=3 --fee TEST=0.25 --max-fee 20")
        .await;
    let relay_proxy = FaultProxy::new(&relayer.url).await;
    let account = world.network.accounts[1].address();
    let to = &lena.address;
    let upper_case = lena.address.to_uppercase();
    let save_batch_file = |extra_rows: &str| {
        let head = "Löhne März;;;;\r\n\r\nAction;Token;Amount;Recipient;Remark\r\n";
        let rows = format!(
            "Deposit;test;100;;\r\nTransfer;STRK;20,5;{to};\"three notes; \
             merged\"\r\n;TEST;7;{upper_case};\r\n;;;;\r\n{extra_rows}"
        );
        std::fs::write(world.path("wages.csv"), utf16(&format!("{head}{rows}"))).expect("written");
    };
    let run_batch = async |options: &str| {
        world
            .run_as(
                &karl,
                &format!(
                    "batch @wages.csv --relayer {} --account @account0 {options}",
                    relay_proxy.url
                ),
            )
            .await
    };
    let block = world.block().await;
    save_batch_file(&format!(
        ";TEST;1;{account:#x};\r\ntransfer;TEST;1;{};\r\n",
        &to[..90]
    ));
    let errors = assert_fails(run_batch("--max-fee 50").await, "2 lines of wages.csv").to_string();
    assert!(
        errors.contains("line 8: the action is")
            && errors.contains("line 9: the payee's address is mistyped"),
        "{errors}"
    );
    save_batch_file(&format!("withdraw;TEST;92,6;{account:#x};\r\n"));
    assert_fails(
        run_batch("--max-fee 50").await,
        "can pay 92.5 TEST at most, with a fee of 0.25 TEST for each spend: pay less, or deposit \
         more. The error is on line 8",
    );
    let duplicate_line = format!(";TEST;7;{to};\r\n");
    let withdrawal_line = format!("withdraw;TEST;2;{account:#x};\r\n");
    save_batch_file(&duplicate_line);
    assert_fails(run_batch("--max-fee 5").await, "raise --max-fee");
    let plan = run_batch("--max-fee 50 --dry-run")
        .await
        .expect("plans")
        .json;
    assert_eq!(
        (
            &plan["payments"][1]["merges"],
            &plan["payments"][1]["fee"]["tokens"]
        ),
        (&json!(1), &json!("6"))
    );
    assert_eq!(world.block().await, block, "nothing was sent");
    // `pool_carry` is the relayer's method for submitting a spend. Two requests pass before the
    // fault.
    relay_proxy.inject("pool_carry", 2, Fault::DropResponse);
    relay_proxy.crash(run_batch("--max-fee 50")).await;
    save_batch_file(&format!("{withdrawal_line}{duplicate_line}"));
    let report = run_batch("--max-fee 50").await.expect("resumes").json;
    let sent: Vec<_> = report["payments"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|payment| json!([payment["line"], payment["sent"]]))
        .collect();
    assert_eq!(
        json!(sent),
        json!([[4, false], [5, false], [6, false], [8, true], [9, true]])
    );
    // Each string lists a wallet's STRK balance, then its TEST balance.
    assert_eq!(
        [world.balance(&karl).await, world.balance(&lena).await],
        ["3.5 83.25", "20.5 14"]
    );
    assert_eq!(
        world
            .network
            .view(world.token, "balance_of", vec![account])
            .await
            .expect("answers")[0],
        2_000_000.into()
    );
    assert!(
        run_batch("--max-fee 50")
            .await
            .expect("has nothing to do")
            .text
            .ends_with("use --again to pay it again")
    );
    assert_fails(
        run_batch("--max-fee 50 --again").await,
        "the wallet has 3.5 STRK",
    );
    save_batch_file(&withdrawal_line.replace(";2;", ";3;"));
    assert_fails(
        run_batch("--max-fee 50").await,
        "3 of the 4 payments were made",
    );
    assert_eq!(relay_proxy.requests("carry").len(), 5);
}
