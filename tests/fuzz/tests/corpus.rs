//! The committed inputs, without a fuzzer.

#[test]
fn the_corpus_breaks_nothing_and_gets_through_each_parser() {
    for (name, target) in fuzz::TARGETS {
        let corpus = std::fs::read_to_string(format!("corpus/{name}.txt")).unwrap();
        let taken = corpus.lines().filter_map(|line| {
            println!("{name}: {line}");
            target(&Vec::from_iter(percent_encoding::percent_decode_str(line)))
        });
        assert_ne!(taken.count(), 0, "{name} refuses all of its corpus");
    }
}
