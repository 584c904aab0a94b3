//! Conformance tests for ranges, revisions and compaction.

use netpipe_store::{Kv, KvError, RangeRequest, SortOrder, SortTarget};

use super::{NamedTestCase, assert_fails_with, current_revision, read_keys};

pub const CASES: &[NamedTestCase] = &[
    ("an empty store is at revision 1", test_empty_store),
    ("range ends", test_range_ends),
    ("prefix", test_prefix),
    ("count ignores limit and filters", test_count),
    ("an order comes before the limit", test_sort_before_limit),
    ("keys only and count only", test_keys_only),
    ("revision filters", test_revision_filters),
    ("reads at old revisions", test_old_revisions),
    ("history of keys with zero bytes", test_keys_with_zero_bytes),
    ("a negative revision means the current one", test_negative_revision),
    ("future revisions are refused", |kv| {
        assert_fails_with(
            kv.range(&RangeRequest::for_key("a").at_revision(2)),
            &KvError::FutureRevision,
        );
    }),
    ("compaction", test_compaction),
    ("compaction keeps what is current", test_compaction_keeps_keys),
];

fn test_empty_store(kv: &dyn Kv) {
    assert_eq!(current_revision(kv), 1);
    assert_fails_with(kv.range(&RangeRequest::default()), &KvError::EmptyKey);
}

fn put_keys(kv: &dyn Kv, keys: &[&str]) {
    for key in keys {
        kv.put(key.as_bytes(), format!("v-{key}").as_bytes()).unwrap();
    }
}

fn test_range_ends(kv: &dyn Kv) {
    put_keys(kv, &["a", "b", "c"]);
    for (key, end, expected) in [
        ("b", "", &["b"][..]),
        ("x", "", &[]),
        ("b", "\0", &["b", "c"]),
        ("\0", "\0", &["a", "b", "c"]),
        ("a", "c", &["a", "b"]),
        ("c", "a", &[]),
        ("b", "b", &[]),
    ] {
        assert_eq!(
            read_keys(kv, &RangeRequest::for_range(key, end)),
            expected,
            "[{key:?}, {end:?})"
        );
    }
}

fn test_prefix(kv: &dyn Kv) {
    put_keys(kv, &["a", "a/1", "a/2", "a0", "b"]);
    kv.put(&[0xff, 1], b"").unwrap();
    assert_eq!(read_keys(kv, &RangeRequest::for_prefix("a/")), ["a/1", "a/2"]);
    assert_eq!(kv.get_prefix(b"").unwrap().len(), 6);
    assert_eq!(kv.get_prefix(&[0xff]).unwrap().len(), 1);
}

fn test_count(kv: &dyn Kv) {
    put_keys(kv, &["a", "b", "c"]);

    let response = kv.range(&RangeRequest::for_prefix("").with_limit(2)).unwrap();
    assert_eq!((response.kvs.len(), response.more, response.count), (2, true, 3));

    let response = kv.range(&RangeRequest::for_prefix("").with_limit(3)).unwrap();
    assert_eq!((response.kvs.len(), response.more, response.count), (3, false, 3));

    let filtered = RangeRequest { min_mod_revision: 4, ..RangeRequest::for_prefix("") };
    let response = kv.range(&filtered).unwrap();
    assert_eq!((response.kvs.len(), response.more, response.count), (1, false, 3));
}

fn test_sort_before_limit(kv: &dyn Kv) {
    put_keys(kv, &["c", "a", "b", "a"]);
    let all_keys = RangeRequest::for_prefix("");

    // With `SortOrder::None`, etcd fetches `limit + 1` keys in key order and sorts only those. So
    // with limit 1, the result is whichever of "a" and "b" sorts first.
    for (target, order, expected, first) in [
        (SortTarget::Key, SortOrder::None, ["a", "b", "c"], "a"),
        (SortTarget::Key, SortOrder::Descend, ["c", "b", "a"], "c"),
        (SortTarget::Mod, SortOrder::None, ["c", "b", "a"], "b"),
        (SortTarget::Mod, SortOrder::Ascend, ["c", "b", "a"], "c"),
        (SortTarget::Create, SortOrder::None, ["c", "a", "b"], "a"),
        (SortTarget::Create, SortOrder::Descend, ["b", "a", "c"], "b"),
        (SortTarget::Version, SortOrder::Descend, ["a", "b", "c"], "a"),
        (SortTarget::Value, SortOrder::Ascend, ["a", "b", "c"], "a"),
    ] {
        let request = all_keys.clone().sorted_by(target, order);
        assert_eq!(read_keys(kv, &request), expected, "{target:?} {order:?}");
        assert_eq!(read_keys(kv, &request.with_limit(1)), [first], "{target:?} {order:?}, limited");
    }
}

fn test_keys_only(kv: &dyn Kv) {
    put_keys(kv, &["a", "b"]);
    let request = RangeRequest { keys_only: true, ..RangeRequest::for_prefix("") };
    let response = kv.range(&request.sorted_by(SortTarget::Value, SortOrder::Descend)).unwrap();
    assert_eq!(response.kvs[0].key, b"b");
    assert!(response.kvs.iter().all(|kv| kv.value.is_empty() && kv.version == 1));

    let request = RangeRequest { count_only: true, ..RangeRequest::for_prefix("").with_limit(1) };
    let response = kv.range(&request).unwrap();
    assert_eq!((response.kvs.len(), response.more, response.count), (0, false, 2));
}

fn test_revision_filters(kv: &dyn Kv) {
    put_keys(kv, &["a", "b", "c", "a"]);
    let all_keys = RangeRequest::for_prefix("");
    let keys_for = |request: RangeRequest| read_keys(kv, &request);

    assert_eq!(keys_for(RangeRequest { min_mod_revision: 4, ..all_keys.clone() }), ["a", "c"]);
    assert_eq!(keys_for(RangeRequest { max_mod_revision: 3, ..all_keys.clone() }), ["b"]);
    assert_eq!(keys_for(RangeRequest { min_create_revision: 3, ..all_keys.clone() }), ["b", "c"]);
    assert_eq!(keys_for(RangeRequest { max_create_revision: 2, ..all_keys.clone() }), ["a"]);
    assert_eq!(keys_for(RangeRequest { max_create_revision: 3, ..all_keys.with_limit(1) }), ["a"]);
}

fn test_old_revisions(kv: &dyn Kv) {
    put_keys(kv, &["a", "b"]);
    kv.put(b"a", b"new").unwrap();
    kv.delete(b"b").unwrap();
    kv.put(b"b", b"again").unwrap();

    let contents_at = |revision| {
        let response = kv.range(&RangeRequest::for_prefix("").at_revision(revision)).unwrap();
        assert_eq!(response.revision, 6, "the header tells the current revision");
        let format_entry = |kv: netpipe_store::KeyValue| {
            let text = |bytes| String::from_utf8(bytes).unwrap();
            format!("{}={}@{}#{}", text(kv.key), text(kv.value), kv.mod_revision, kv.version)
        };
        response.kvs.into_iter().map(format_entry).collect::<Vec<_>>().join(" ")
    };

    assert_eq!(contents_at(1), "");
    assert_eq!(contents_at(2), "a=v-a@2#1");
    assert_eq!(contents_at(3), "a=v-a@2#1 b=v-b@3#1");
    assert_eq!(contents_at(4), "a=new@4#2 b=v-b@3#1");
    assert_eq!(contents_at(5), "a=new@4#2");
    assert_eq!(contents_at(6), "a=new@4#2 b=again@6#1");

    assert_eq!(read_keys(kv, &RangeRequest::for_key("b").at_revision(4)), ["b"]);
    assert_eq!(read_keys(kv, &RangeRequest::for_range("b", "\0").at_revision(3)), ["b"]);
    assert_eq!(read_keys(kv, &RangeRequest::for_range("a", "b").at_revision(3)), ["a"]);
    assert_eq!(
        read_keys(kv, &RangeRequest::for_range("b", "a").at_revision(3)),
        Vec::<String>::new()
    );
}

fn test_keys_with_zero_bytes(kv: &dyn Kv) {
    let names: [&[u8]; 5] = [b"k", b"k\0", b"k\0\0", b"k\0\x01", b"k\x01"];
    for name in names {
        kv.put(name, name).unwrap();
    }
    let revision_before_delete = current_revision(kv);

    for name in names {
        kv.delete(name).unwrap();
    }
    assert_eq!(kv.get_prefix(b"").unwrap(), []);

    let old_values = |request: RangeRequest| {
        let kvs = kv.range(&request.at_revision(revision_before_delete)).unwrap().kvs;
        kvs.into_iter().map(|kv| kv.value).collect::<Vec<_>>()
    };
    assert_eq!(old_values(RangeRequest::for_prefix("")), names);
    for name in names {
        assert_eq!(old_values(RangeRequest::for_key(name)), [name]);
    }
    assert_eq!(old_values(RangeRequest::for_range("k\0", "k\0\x01")), names[1..3]);
}

fn test_negative_revision(kv: &dyn Kv) {
    put_keys(kv, &["a"]);
    assert_eq!(read_keys(kv, &RangeRequest::for_key("a").at_revision(-1)), ["a"]);
}

fn test_compaction(kv: &dyn Kv) {
    put_keys(kv, &["a", "a", "a"]);

    assert_fails_with(kv.compact(5), &KvError::FutureRevision);
    assert_eq!(kv.compact(3).unwrap(), 4);
    assert_fails_with(kv.compact(0), &KvError::Compacted);
    assert_fails_with(kv.compact(3), &KvError::Compacted);
    assert_fails_with(kv.compact(2), &KvError::Compacted);

    assert_fails_with(kv.range(&RangeRequest::for_key("a").at_revision(2)), &KvError::Compacted);
    let response = kv.range(&RangeRequest::for_key("a").at_revision(3)).unwrap();
    assert_eq!(response.kvs[0].mod_revision, 3, "the compacted revision itself can be read");
    assert_eq!(current_revision(kv), 4);
}

fn test_compaction_keeps_keys(kv: &dyn Kv) {
    put_keys(kv, &["a", "b", "c"]);
    kv.delete(b"b").unwrap();
    kv.put(b"c", b"2").unwrap();

    kv.compact(current_revision(kv)).unwrap();
    assert_eq!(read_keys(kv, &RangeRequest::for_prefix("")), ["a", "c"]);

    kv.put(b"b", b"3").unwrap();
    let b = kv.get(b"b").unwrap().unwrap();
    assert_eq!((b.create_revision, b.mod_revision, b.version), (7, 7, 1));
    assert_eq!(read_keys(kv, &RangeRequest::for_prefix("").at_revision(6)), ["a", "c"]);
}
