//! Runs the committed corpus through each target, without libFuzzer.

#[test]
fn corpus_passes_and_exercises_every_parser() {
    for (name, target) in fuzz::TARGETS {
        let corpus = std::fs::read_to_string(format!("corpus/{name}.txt")).unwrap();
        let accepted = corpus.lines().filter_map(|line| {
            println!("{name}: {line}");
            target(&Vec::from_iter(percent_encoding::percent_decode_str(line)))
        });
        assert_ne!(
            accepted.count(),
            0,
            "the target {name} rejects every input in its corpus"
        );
    }
}
