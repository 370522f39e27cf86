use std::cell::Cell;

use super::*;
use crate::slices::Slicing;

fn compiler(dir: &tempfile::TempDir) -> Arc<Compiler> {
    let images = Arc::new(ImageStore::open(None, None).unwrap());
    let options = WasmOptions { compile_concurrency: 1, ..WasmOptions::default() };
    Arc::new(Compiler::new(Some(dir.path().to_owned()), images, Arc::new(Engines::new(1, Slicing::Fuel)), &options))
}

/// An image with so many bytes of code that compile in no time, and further fields.
fn image(compiler: &Compiler, cost: u64, fields: &str) -> Image {
    let filler = "f64.const 0 drop ".repeat(cost.div_ceil(10) as usize);
    let text = format!(r#"(module {fields} (func (export "_start") return {filler}))"#);
    compiler.images.import(&format!("guest:{cost}"), text.as_bytes()).unwrap()
}

fn is_optimised(compiler: &Compiler, program: &Program) -> bool {
    Arc::ptr_eq(&program.code().flavor, &compiler.engines.flavor(Metering::Off, Calls::Single).unwrap())
}

#[tokio::test]
async fn a_small_image_does_not_wait_for_large_ones() {
    let dir = tempfile::tempdir().unwrap();
    let compiler = compiler(&dir);
    let _taken = (compiler.large.enter(LARGE), compiler.background.enter(LARGE));
    let small = image(&compiler, 10, "");
    let program = compiler.program(&small, Metering::Off, || panic!("it is small")).await.unwrap();
    assert!(is_optimised(&compiler, &program));
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn a_large_image_has_quick_code_first_and_optimised_code_from_then_on() {
    let dir = tempfile::tempdir().unwrap();
    let (compiler, restarted) = (compiler(&dir), compiler(&dir));
    // A large Go program has a table of this size.
    let table = "(table 50000 funcref)";
    let (large, was_slow) = (image(&compiler, LARGE, table), Cell::new(false));
    let program = compiler.program(&large, Metering::Off, || was_slow.set(true)).await.unwrap();
    assert!(was_slow.get() && !is_optimised(&compiler, &program));
    assert!(compiler.waiting_message("next", 2_000_000).contains("(2.0 MB) to machine code; an image of 0.5 MB took "));
    tokio::task::yield_now().await;
    drop(compiler.background.enter(u64::MAX).await);
    assert!(is_optimised(&compiler, &program));
    let large = image(&restarted, LARGE, table);
    let program = restarted.program(&large, Metering::Off, || panic!("its code is kept")).await.unwrap();
    assert!(is_optimised(&restarted, &program));
}

#[tokio::test]
async fn cranelift_compiles_a_large_image_that_winch_refuses() {
    let dir = tempfile::tempdir().unwrap();
    let compiler = compiler(&dir);
    let large = image(&compiler, LARGE, "(func $again return_call $again)");
    let program = compiler.program(&large, Metering::Off, || ()).await.unwrap();
    assert!(is_optimised(&compiler, &program));
}
