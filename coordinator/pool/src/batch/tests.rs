//! Tests that one list of payments parses identically in all common file formats.

use super::*;

const PLAIN_CSV: &str = concat!(
    "action,asset,amount,to\n",
    "transfer,STRK,1.5,obk1a\n",
    "withdraw,USDC,0.125,0x2a\n",
    "deposit,STRK,1000,\n",
);

fn parse_payments(bytes: &[u8]) -> Result<Vec<[String; 4]>, String> {
    Ok(parse(bytes)
        .map_err(|error| error.to_string())?
        .into_iter()
        .map(|line| [line.action, line.asset, line.amount, line.to])
        .collect())
}

#[test]
fn every_file_format_gives_the_same_payments() {
    let expected = parse_payments(PLAIN_CSV.as_bytes()).unwrap();
    assert_eq!(expected[1], ["withdraw", "USDC", "0.125", "0x2a"]);
    let objects = [
        r#"{"action": "transfer", "asset": "STRK", "amount": 1.5, "to": "obk1a", "remark": {"a": [1]}}"#,
        r#"{"Type": "withdraw", "token": "USDC", "amount": "0.125", "recipient": "0x2a"}"#,
        r#"{"action": "deposit", "asset": "STRK", "amount": 1000, "to": null}"#,
    ];
    let texts = [
        PLAIN_CSV.replace('\n', "\r\n"),
        PLAIN_CSV.replace('\n', "\r"),
        format!("\u{feff}{}", PLAIN_CSV.trim_end()),
        format!("sep=;\n{}", PLAIN_CSV.replace(',', ";").replace('.', ",")),
        PLAIN_CSV.replace(',', "\t"),
        PLAIN_CSV.replace(',', " , "),
        format!(
            "[draft] Payroll, \"March\"\n\n{}",
            PLAIN_CSV.replace('\n', ",,\n,,,\n# checked\n")
        ),
        PLAIN_CSV
            .replace(
                "action,asset,amount,to",
                "\"Action\",\"Token\",\" AMOUNT \",\"Recipient\"",
            )
            .replace("1.5", "\"1,5\""),
        "remark,to,amount,asset,action\n\"two\nlines, \
         \"\"quoted\"\"\",obk1a,1.5,STRK,transfer\n5\" \
         disk,0x2a,0.125,USDC,withdraw\n,,1000,STRK,deposit"
            .to_owned(),
        objects.join("\n\n"),
        format!(" [\n{}\n]", objects.join(",\n")),
    ];
    for text in texts {
        assert_eq!(
            parse_payments(text.as_bytes()),
            Ok(expected.clone()),
            "{text}"
        );
        let marked = format!("\u{feff}{}", text.trim_start_matches('\u{feff}'));
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            assert_eq!(
                parse_payments(&marked.encode_utf16().flat_map(unit).collect::<Vec<_>>()),
                Ok(expected.clone()),
                "{text}"
            );
        }
    }
    let latin_1 = parse_payments(&[PLAIN_CSV.as_bytes(), b"# Geh\xe4lter\n"].concat());
    assert!(latin_1.unwrap_err().starts_with("line 5 is neither UTF-8"));
    let exact = parse_payments(br#"{"amount": 0.100000000000000001}"#).unwrap();
    assert_eq!(exact[0][2], "0.100000000000000001");
    assert_eq!(
        parse(format!("title\n\n{PLAIN_CSV}").as_bytes()).unwrap()[0].number,
        4
    );
}

#[test]
fn ambiguous_input_is_rejected_with_its_line_number() {
    let too_many_payments = format!("asset,amount\n{}", "STRK,1\n".repeat(MAX_PAYMENTS + 1));
    let refusals = [
        (
            "asset;amount\nSTRK;1,250",
            "line 2: 1,250 may be 1250 or 1.2500",
        ),
        ("asset;amount\nSTRK;1.250", "line 2: 1.250 may be"),
        ("asset,amount\n\nSTRK,\"12,500\"", "line 3: 12,500 may be"),
        ("asset,amount\nSTRK,1,5", "line 2: it has more cells"),
        ("asset,amount,\nSTRK,1,5", "line 2: it has more cells"),
        ("asset,amount,to,address\nSTRK,1,a,b", "second column"),
        ("asset,amount\n\"STRK,1\nSTRK,2", "line 2: a quotation mark"),
        ("transfer,STRK,1,obk1a", "no header"),
        ("", "no header"),
        ("asset,amount\n", "no payments"),
        ("[{\"amount\": 1}", "JSON"),
        ("PK\u{3}\u{4}", "workbook"),
        (&too_many_payments, "more than 1000"),
    ];
    for (text, reason) in refusals {
        let refusal = parse(text.as_bytes()).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }
}
