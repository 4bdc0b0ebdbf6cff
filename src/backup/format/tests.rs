use bytes::Bytes;

use crate::{BackupError, Catalog, Header, IfExists, Item, Target};

async fn write(target: &Target, frames: &[Bytes]) {
    let mut writer = target
        .create("", &Header::default(), 0, IfExists::Fail)
        .await
        .unwrap();
    for frame in frames {
        writer.write(frame.clone()).await.unwrap();
    }
    writer.finish("hash".into()).await.unwrap();
}

/// Returns the content of the data frames and of the end frame.
async fn read(target: &Target) -> Result<Vec<Bytes>, BackupError> {
    let mut items = target.read(Catalog::read(target).await?.files().to_vec());
    let mut contents = Vec::new();
    while let Some(item) = items.recv().await {
        let (Item::Data { data, .. } | Item::End { state_hash: data, .. }) = item?;
        contents.push(data);
    }
    Ok(contents)
}

#[tokio::test]
async fn frames_may_span_parts_and_pieces() {
    let dir = tempfile::tempdir().unwrap();
    let target = Target::new(dir.path().join("new folder/file").to_str().unwrap()).unwrap();
    let frames = [3, 9 << 20, 0, 100].map(|len| {
        let mut bytes = vec![0u8; len];
        rand::fill(&mut bytes[..]);
        Bytes::from(bytes)
    });
    write(&target, &frames).await;
    assert!(read(&target).await.unwrap() == [&frames[..], &["hash".into()]].concat());
}

#[tokio::test]
async fn each_changed_byte_and_each_other_length_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    let target = Target::new(path.to_str().unwrap()).unwrap();
    write(&target, &["first".into(), "second".into()]).await;
    let intact = std::fs::read(&path).unwrap();
    let mut cases = vec![(intact.len(), [&intact[..], &[0]].concat())];
    for at in 0..intact.len() {
        let mut changed = intact.clone();
        changed[at] ^= 1 << (at % 8);
        cases.extend([(at, changed), (at, intact[..at].to_vec())]);
    }
    for (at, bytes) in cases {
        std::fs::write(&path, bytes).unwrap();
        let Err(BackupError::Corruption { file, offset, .. }) = read(&target).await else {
            panic!("a change at offset {at} was not refused");
        };
        assert_eq!(file, path.to_str().unwrap());
        assert!(
            (offset..offset + 30).contains(&(at as u64)),
            "{at} is reported as {offset}"
        );
    }
}
