//! Tests of the lifecycle of a directory of claims.

use super::*;
use jetstream_disk::SimDisk;
use nats_base::jwt::AccountClaims;
use nkeys::KeyPair;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::LazyLock;

const NOW: i64 = 1_700_000_000;

/// Issues the claims.
pub(super) static OPERATOR: LazyLock<KeyPair> = LazyLock::new(KeyPair::new_operator);

/// A directory that trusts the operator.
pub(super) fn open(o: &DirectoryResolver, cache: bool) -> Result<Directory, ResolverError> {
    Directory::open(o, cache, [OPERATOR.public_key()].into(), NOW)
}

fn token(account: &KeyPair, issued_at: i64, expires: i64) -> String {
    let mut claims = AccountClaims::new(&account.public_key());
    claims.base.expires = expires;
    claims.encode(&OPERATOR, issued_at).unwrap()
}

fn options(dir: &Path) -> DirectoryResolver {
    DirectoryResolver {
        directory: dir.to_string_lossy().into_owned(),
        limit: i64::MAX,
        ttl: None,
        interval: Duration::from_secs(60),
        delete: DeleteMode::None,
        fetch_timeout: Duration::from_secs(2),
    }
}

#[test]
fn saved_claims_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let o = options(&dir.path().join("deep/jwt"));
    let a = KeyPair::new_account();
    let key = a.public_key();
    let mut directory = open(&o, false).unwrap();
    assert_eq!(directory.hash(), [0; 32]);
    let claims = token(&a, NOW, 0);
    assert_eq!(directory.save_if_newer(&key, &claims, NOW), Ok(true));
    let hash = directory.hash();
    assert_eq!(hash, <[u8; 32]>::from(Sha256::digest(claims.as_bytes())));
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&directory.file(&key).unwrap()), 0o600);
    assert_eq!(mode(directory.path()), 0o700);
    let mut again = open(&o, false).unwrap();
    assert_eq!((again.hash(), again.load(&key, NOW)), (hash, Some(claims)));
    assert_eq!(again.accounts(NOW), [key]);
}

/// `nsc`, `rsync` and mounted volumes add claims while the server runs.
#[test]
fn externally_added_files_are_found_on_lookup() {
    let dir = tempfile::tempdir().unwrap();
    let a = KeyPair::new_account();
    let key = a.public_key();
    let mut directory = open(&options(dir.path()), false).unwrap();
    assert_eq!(directory.load(&key, NOW), None);
    let claims = token(&a, NOW, 0);
    fs::write(dir.path().join(format!("{key}.jwt")), &claims).unwrap();
    assert_eq!(directory.load(&key, NOW).as_ref(), Some(&claims));
    assert_eq!(directory.accounts(NOW), [key]);
    fs::write(dir.path().join("other.jwt"), &claims).unwrap();
    assert_eq!(directory.load("other", NOW), None);
}

#[test]
fn newer_claims_replace_older_ones_and_not_the_other_way_round() {
    let dir = tempfile::tempdir().unwrap();
    let a = KeyPair::new_account();
    let key = a.public_key();
    let mut directory = open(&options(dir.path()), false).unwrap();
    let (old, new) = (token(&a, NOW, 0), token(&a, NOW + 1, 0));
    assert_eq!(directory.save_if_newer(&key, &new, NOW), Ok(true));
    assert_eq!(directory.save_if_newer(&key, &old, NOW), Ok(false));
    assert_eq!(directory.save_if_newer(&key, &new, NOW), Ok(false));
    assert_eq!(directory.load(&key, NOW), Some(new));
    let other = KeyPair::new_account().public_key();
    assert_eq!(
        directory.save_if_newer(&other, &old, NOW).unwrap_err(),
        "jwt subject nkey and provided nkey do not match"
    );
    assert!(directory.save_if_newer(&key, "x", NOW).is_err());
}

#[test]
fn a_full_directory_rejects_claims_and_a_full_cache_evicts_unused_ones() {
    let accounts = [(); 3].map(|()| KeyPair::new_account());
    let keys = accounts.each_ref().map(KeyPair::public_key);
    for cache in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let o = DirectoryResolver { limit: 2, ..options(dir.path()) };
        let mut directory = open(&o, cache).unwrap();
        for (account, key) in accounts.iter().zip(&keys).take(2) {
            directory.save_if_newer(key, &token(account, NOW, 0), NOW).unwrap();
        }
        assert!(directory.load(&keys[0], NOW).is_some());
        let third = token(&accounts[2], NOW, 0);
        let saved = directory.save_if_newer(&keys[2], &third, NOW);
        if cache {
            assert_eq!(saved, Ok(true));
            assert!(directory.load(&keys[1], NOW).is_none());
            assert!(directory.load(&keys[0], NOW).is_some());
        } else {
            assert_eq!(saved.unwrap_err(), "jwt store is full");
        }
    }
}

#[test]
fn expired_claims_are_removed_and_a_cache_also_removes_claims_unused_for_its_ttl() {
    let a = KeyPair::new_account();
    let key = a.public_key();
    let dir = tempfile::tempdir().unwrap();
    let mut directory = open(&options(dir.path()), false).unwrap();
    directory.save_if_newer(&key, &token(&a, NOW, NOW + 10), NOW).unwrap();
    assert!(directory.expire(NOW + 9).is_empty());
    assert_eq!(directory.accounts(NOW + 10), Vec::<String>::new());
    assert_eq!(directory.expire(NOW + 10), std::slice::from_ref(&key));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    assert_eq!(directory.hash(), [0; 32]);

    let dir = tempfile::tempdir().unwrap();
    let o = DirectoryResolver { ttl: Some(Duration::from_secs(10)), ..options(dir.path()) };
    let mut cache = open(&o, true).unwrap();
    assert_eq!(cache.check_interval(), 5);
    cache.save_if_newer(&key, &token(&a, NOW, 0), NOW).unwrap();
    assert!(cache.load(&key, NOW + 8).is_some());
    assert!(cache.expire(NOW + 17).is_empty());
    assert_eq!(cache.expire(NOW + 18), std::slice::from_ref(&key));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn deletion_follows_the_configured_mode() {
    let a = KeyPair::new_account();
    let key = a.public_key();
    for (delete, left) in [(DeleteMode::Rename, Some("deleted")), (DeleteMode::Hard, None)] {
        let dir = tempfile::tempdir().unwrap();
        let o = DirectoryResolver { delete, ..options(dir.path()) };
        let mut directory = open(&o, false).unwrap();
        assert!(directory.allows_delete());
        directory.save_if_newer(&key, &token(&a, NOW, 0), NOW).unwrap();
        for _ in 0..2 {
            // A missing account counts as deleted.
            let (deleted, errors) = directory.delete(std::slice::from_ref(&key));
            assert_eq!((deleted, errors), (vec![key.clone()], vec![]));
        }
        assert!(directory.load(&key, NOW).is_none() && directory.hash() == [0; 32]);
        let file = dir.path().join(format!("{key}.jwt.deleted"));
        assert_eq!(file.exists(), left.is_some());
    }
}

#[test]
fn merging_makes_directories_converge() {
    let accounts = [(); 3].map(|()| KeyPair::new_account());
    let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut one = open(&options(one.path()), false).unwrap();
    let mut two = open(&options(two.path()), false).unwrap();
    for account in &accounts {
        let claims = token(account, NOW, 0);
        one.save_if_newer(&account.public_key(), &claims, NOW).unwrap();
    }
    assert_ne!(one.hash(), two.hash());
    for account in one.accounts(NOW) {
        let merged = two.merge(&one.line(&account).unwrap(), NOW);
        assert_eq!(merged, Ok(Some(account)));
    }
    assert_eq!(one.hash(), two.hash());
    assert_eq!(
        two.merge("nonsense", NOW).unwrap_err(),
        "line in package didn't contain 2 entries: \"nonsense\""
    );
    assert_eq!(
        two.merge("a|b", NOW).unwrap_err(),
        "key to merge is not a valid public account key"
    );
}

#[test]
fn externally_changed_files_are_detected_on_reread() {
    let dir = tempfile::tempdir().unwrap();
    let a = KeyPair::new_account();
    let key = a.public_key();
    let mut directory = open(&options(dir.path()), false).unwrap();
    let file = dir.path().join(format!("{key}.jwt"));
    fs::write(&file, token(&a, NOW, 0)).unwrap();
    fs::write(dir.path().join("other.jwt"), "x").unwrap();
    assert_eq!(directory.reread(NOW).unwrap(), vec![key.clone()]);
    assert_eq!(directory.reread(NOW).unwrap(), Vec::<String>::new());
    fs::write(&file, token(&a, NOW + 5, 0)).unwrap();
    assert_eq!(directory.reread(NOW).unwrap(), vec![key]);
    fs::remove_file(&file).unwrap();
    assert_eq!(directory.reread(NOW).unwrap(), Vec::<String>::new());
    assert!(directory.accounts(NOW).is_empty() && directory.hash() == [0; 32]);
}

#[test]
fn unusable_files_are_reported_once_with_their_cause() {
    let dir = tempfile::tempdir().unwrap();
    let a = KeyPair::new_account();
    let claims = token(&a, NOW, 0);
    let cut = claims.split_once('.').unwrap().1;
    let file = dir.path().join(format!("{}.jwt", a.public_key()));
    let misnamed = dir.path().join("shop.jwt");
    fs::write(&misnamed, &claims).unwrap();
    let mut directory = open(&options(dir.path()), false).unwrap();
    let report = |directory: &mut Directory| -> Vec<String> {
        directory.take_ignored().iter().map(ToString::to_string).collect()
    };
    let cause = "its name is not the public key of an account";
    assert_eq!(
        report(&mut directory),
        [format!("Ignoring the account file {misnamed:?}: {cause}")]
    );
    assert!(report(&mut directory).is_empty());

    fs::remove_file(&misnamed).unwrap();
    fs::write(&file, cut).unwrap();
    assert!(directory.reread(NOW).unwrap().is_empty());
    let cause = decode_generic(cut).unwrap_err();
    assert_eq!(report(&mut directory), [format!("Ignoring the account file {file:?}: {cause}")]);
}

/// Regression test: `$SYS.REQ.CLAIMS.UPDATE` with a path as the claims' subject wrote a file
/// outside the directory, for example over the operator's JWT.
#[test]
fn invalid_account_names_are_never_used_as_paths() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("jwt");
    let mut directory = open(&options(&dir), false).unwrap();
    let outside = parent.path().join("x");
    let operator = OPERATOR.public_key();
    for name in ["../x", outside.to_str().unwrap(), "x", "", operator.as_str()] {
        let base = Base { subject: name.to_owned(), ..Base::default() };
        let claims = nats_base::jwt::encode(&base, &serde_json::json!({}), &OPERATOR, NOW);
        if let Ok(claims) = claims {
            assert_eq!(directory.save(name, &claims, NOW).unwrap_err(), NO_ACCOUNT);
            assert_eq!(directory.save_if_newer(name, &claims, NOW).unwrap_err(), NO_ACCOUNT);
        }
        assert_eq!(directory.load(name, NOW), None);
    }
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 1);
}

/// Regression test: claims from an untrusted operator replaced valid claims, and after a restart no
/// user could log in.
#[test]
fn only_claims_of_a_trusted_operator_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let mut directory = open(&options(dir.path()), false).unwrap();
    let a = KeyPair::new_account();
    let (key, good) = (a.public_key(), token(&a, NOW, 0));
    directory.save(&key, &good, NOW).unwrap();
    let foreign = AccountClaims::new(&key).encode(&KeyPair::new_operator(), NOW + 1).unwrap();
    assert_eq!(directory.save(&key, &foreign, NOW).unwrap_err(), NOT_TRUSTED);
    let line = format!("{key}|{foreign}");
    assert_eq!(directory.merge(&line, NOW).unwrap_err(), NOT_TRUSTED);
    assert_eq!(directory.load(&key, NOW).as_ref(), Some(&good));
    // Trusted claims replace untrusted claims that are already on disk, even if the untrusted
    // claims are newer.
    fs::write(dir.path().join(format!("{key}.jwt")), &foreign).unwrap();
    let mut directory = open(&options(dir.path()), false).unwrap();
    assert_eq!((directory.load(&key, NOW), directory.accounts(NOW).len()), (None, 0));
    assert_eq!(directory.merge(&format!("{key}|{good}"), NOW), Ok(Some(key.clone())));
    assert_eq!(directory.load(&key, NOW), Some(good));
}

#[test]
fn saves_and_deletions_survive_a_power_loss() {
    let (a, b) = (KeyPair::new_account(), KeyPair::new_account());
    let keys = [a.public_key(), b.public_key()];
    for (seed, delete) in (0..20).zip([DeleteMode::Rename, DeleteMode::Hard].into_iter().cycle()) {
        let disk = Arc::new(SimDisk::new(seed));
        let o = DirectoryResolver { delete, ..options(Path::new("/jwt")) };
        let start = || {
            let trusted = [OPERATOR.public_key()].into();
            Directory::open_on(disk.clone(), &o, false, trusted, NOW).unwrap()
        };
        let mut directory = start();
        disk.sync_all();
        directory.save(&keys[0], &token(&a, NOW, 0), NOW).unwrap();
        directory.save(&keys[1], &token(&b, NOW, 0), NOW).unwrap();
        disk.power_loss();
        assert_eq!(start().accounts(NOW).len(), 2);
        start().delete(&keys[..1]);
        disk.power_loss();
        assert_eq!(start().accounts(NOW), keys[1..], "{seed}");
    }
}

/// Regression test: `CLAIMS.LIST` and `CLAIMS.PACK` read and verified every file, which delayed
/// logins for seconds with 6,000 accounts.
#[test]
fn listing_and_hashing_accounts_reads_no_file() {
    let disk = Arc::new(SimDisk::new(1));
    let (o, trusted) = (options(Path::new("/jwt")), [OPERATOR.public_key()].into());
    let mut directory = Directory::open_on(disk.clone(), &o, false, trusted, NOW).unwrap();
    for account in (0..10).map(|_| KeyPair::new_account()) {
        directory.save(&account.public_key(), &token(&account, NOW, 0), NOW).unwrap();
    }
    let before = (disk.calls(), disk.bytes_read());
    assert_eq!(directory.accounts(NOW).len(), 10);
    assert_ne!(directory.hash(), [0; 32]);
    assert_eq!((disk.calls(), disk.bytes_read()), before);
}

#[test]
fn a_file_with_armour_and_a_byte_order_mark_is_read_as_its_jwt() {
    let dir = tempfile::tempdir().unwrap();
    let a = KeyPair::new_account();
    let claims = token(&a, NOW, 0);
    let content = format!(
        "\u{feff}-----BEGIN NATS ACCOUNT JWT-----\r\n{claims} \r\n------END NATS ACCOUNT JWT------\r\n"
    );
    fs::write(dir.path().join(format!("{}.jwt", a.public_key())), content).unwrap();
    let mut directory = open(&options(dir.path()), false).unwrap();
    assert_eq!(directory.load(&a.public_key(), NOW), Some(claims));
}
