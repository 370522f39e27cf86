use std::cell::Cell;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc;

use coracle_runtime::budget::{Guard, Ledger as _};

use super::*;
use crate::application::{Application, ApplicationSource};
use crate::cpu::slices::Slicing;

fn compiler(dir: &tempfile::TempDir) -> Arc<Compiler> {
    let images = Arc::new(ImageStore::open(None, None).unwrap());
    let options = WasmOptions {
        compile_concurrency: 1,
        ..WasmOptions::default()
    };
    Arc::new(Compiler::new(
        Some(dir.path().to_owned()),
        Some(dir.path().join("unloaded")),
        images,
        Arc::new(Engines::new(
            1,
            1 << 20,
            Slicing::Fuel,
            Interfaces::default(),
        )),
        &options,
        &Budgets::default(),
    ))
}

fn owner() -> Owner {
    Owner::pod("shop", "web")
}

#[cfg(target_arch = "x86_64")]
fn namespace() -> Arc<Namespace> {
    Arc::new(Namespace {
        turn: tokio::sync::Mutex::default(),
        image: owner(),
    })
}

/// Takes every slot, as several other namespaces together can.
fn occupy(slots: &Budget) -> Guard {
    slots.record(&Owner::pod("lab", "slow"), slots.report().limit)
}

#[tokio::test(start_paused = true)]
async fn a_namespace_in_a_queue_names_it_keeps_no_other_from_the_image_and_can_leave() {
    let dir = tempfile::tempdir().unwrap();
    let compiler = compiler(&dir);
    let _running = compiler.small.record(&Owner::pod("lab", "slow"), 1);
    let small = image(&compiler, 10, "");
    let queued = Owner::pod("lab", "next");
    let (messages, mut message) = tokio::sync::mpsc::unbounded_channel();
    let on_delay = |delay| drop(messages.send(compiler.waiting_message("next", 10, delay)));
    let waiting = compiler.program(&small, Metering::Off, &queued, on_delay);
    let meanwhile = async {
        assert_eq!(
            message.recv().await.unwrap(),
            "Image \"next\" is waiting for the node's compiler slots for small images (2): \
             namespace lab holds 1"
        );
        let other = owner();
        let program = compiler.program(&small, Metering::Off, &other, |_| ());
        program.await.unwrap();
        queued.end();
    };
    let (left, ()) = tokio::join!(waiting, meanwhile);
    assert_eq!(left.unwrap_err().to_string(), "pod lab/next is gone");
    assert_eq!(compiler.small.report().waiting, 0);
}

#[tokio::test(start_paused = true)]
async fn a_module_without_an_entry_point_is_refused_before_it_is_compiled() {
    let dir = tempfile::tempdir().unwrap();
    let compiler = compiler(&dir);
    let _busy = occupy(&compiler.small);
    let image = compiler.images.import("empty:1", b"(module)").unwrap();
    let owner = owner();
    let program = compiler.program(&image, Metering::Off, &owner, |_| panic!("it waits"));
    assert!(matches!(program.await, Err(CompileError::MissingStart)));
}

/// Builds an image with `cost` bytes of code that compiles instantly, plus any extra `fields`.
fn image(compiler: &Compiler, cost: u64, fields: &str) -> Image {
    let filler = "f64.const 0 drop ".repeat(cost.div_ceil(10) as usize);
    let text = format!(r#"(module {fields} (func (export "_start") return {filler}))"#);
    compiler
        .images
        .import(&format!("guest:{cost}"), text.as_bytes())
        .unwrap()
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn even_a_tiny_image_from_coracle_dev_starts_on_quick_code() {
    let dir = tempfile::tempdir().unwrap();
    let compiler = compiler(&dir);
    let _busy = occupy(&compiler.background);
    let text = br#"(module (func (export "_start")))"#;
    let image = compiler
        .images
        .import("dev.coracle.dev/web:1", text)
        .unwrap();
    let program = compiler
        .program(&image, Metering::Off, &owner(), |_| ())
        .await;
    assert!(!is_optimized(&compiler, &program.unwrap()));
}

fn is_optimized(compiler: &Compiler, program: &Program) -> bool {
    Arc::ptr_eq(
        &program.code().flavor,
        &compiler
            .engines
            .flavor(Metering::Off, Calls::Single)
            .unwrap(),
    )
}

#[tokio::test]
async fn a_small_image_does_not_wait_for_large_ones() {
    let dir = tempfile::tempdir().unwrap();
    let compiler = compiler(&dir);
    let _taken = (occupy(&compiler.large), occupy(&compiler.background));
    let small = image(&compiler, 10, "");
    let program = compiler
        .program(&small, Metering::Off, &owner(), |_| panic!("it is small"))
        .await
        .unwrap();
    assert!(is_optimized(&compiler, &program));
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn a_large_image_starts_on_quick_code_and_switches_to_optimized_code() {
    let dir = tempfile::tempdir().unwrap();
    let restarted = compiler(&dir);
    let compiler = compiler(&dir);
    // A large Go program has a table of this size.
    let table = "(table 50000 funcref)";
    let large = image(&compiler, LARGE, table);
    let was_slow = Cell::new(false);
    let program = compiler
        .program(&large, Metering::Off, &owner(), |_| was_slow.set(true))
        .await
        .unwrap();
    assert!(was_slow.get() && !is_optimized(&compiler, &program));
    assert!(
        compiler
            .waiting_message("next", 2_000_000, Delay::Compiling)
            .contains("(2.0 MB) to machine code; an image of 0.5 MB took ")
    );
    let optimized = async {
        let mut looks = tokio::time::interval(Duration::from_millis(10));
        while !is_optimized(&compiler, &program) {
            looks.tick().await;
        }
    };
    tokio::time::timeout(Duration::from_mins(1), optimized)
        .await
        .expect("the code is optimised");
    let large = image(&restarted, LARGE, table);
    let program = restarted
        .program(&large, Metering::Off, &owner(), |_| {
            panic!("its code is kept")
        })
        .await
        .unwrap();
    assert!(is_optimized(&restarted, &program));
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn only_the_optimization_of_the_last_program_of_run_outlives_its_image() {
    let dir = tempfile::tempdir().unwrap();
    let compiler = compiler(&dir);
    let mut digests = Vec::new();
    let mut optimizations = Vec::new();
    for name in ["coracle.local/first:1", "coracle.local/last:1", "other:1"] {
        let text = format!(r#"(module (data "{name}") (func (export "_start")))"#);
        let image = compiler.images.import(name, text.as_bytes()).unwrap();
        let read = compiler.read(
            Engines::flavor,
            image.digest.clone(),
            Metering::Off,
            owner(),
        );
        let program = compiler.quick_program(&read.unwrap().0, &Supervisor::default());
        let program = program.unwrap();
        let entry = compiler
            .program_cache
            .lock()
            .entry(&image.digest, Metering::Off);
        compiler.program_cache.lock().hold(&entry, &program);
        optimizations
            .push(compiler.optimize_later(&program, entry.namespace(&"shop".into(), name)));

        compiler.keep_optimizing(&image);
        assert!(compiler.images.remove(name).unwrap());
        compiler.forget_if_orphan(&image.digest);
        digests.push(image.digest);
    }
    futures_util::future::join_all(optimizations).await;
    let is_stored: Vec<bool> = digests.iter().map(|it| compiler.size(it) > 0).collect();
    assert_eq!(is_stored, [false, true, false]);
    assert!(compiler.program_cache.lock().digests().is_empty());
}

#[tokio::test(start_paused = true)]
async fn containers_of_an_image_time_out_together_waiting_for_memory_and_can_retry() {
    let dir = tempfile::tempdir().unwrap();
    let compiler = compiler(&dir);
    let small = image(&compiler, 10, "");
    compiler.memory.follow_machine(1 << 30, 0, 0);
    let started = tokio::time::Instant::now();
    let owner = owner();
    let create = || {
        compiler.program(&small, Metering::Off, &owner, |delay| {
            assert_ne!(delay, Delay::Compiling);
        })
    };
    for refusal in futures_util::future::join_all([create(), create(), create()]).await {
        assert!(
            refusal
                .is_err_and(|reason| reason.to_string().contains("the node can spare 0 MiB now"))
        );
    }
    assert!(started.elapsed() < 2 * MEMORY_WAIT);
    compiler.memory.follow_machine(1 << 30, 1 << 29, 0);
    assert!(create().await.is_ok());
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn a_program_keeps_its_quick_code_on_a_machine_too_small_to_optimize_it() {
    let dir = tempfile::tempdir().unwrap();
    let compiler = compiler(&dir);
    let (job, _) = compiler
        .read(
            Engines::flavor,
            image(&compiler, LARGE, "").digest,
            Metering::Off,
            owner(),
        )
        .unwrap();
    let program = compiler
        .quick_program(&job, &Supervisor::default())
        .unwrap();
    compiler
        .memory
        .follow_machine(job.footprint.optimized, job.footprint.optimized, 0);
    compiler.optimize_later(&program, namespace()).await;
    assert!(!is_optimized(&compiler, &program));
}

#[tokio::test]
async fn cranelift_compiles_a_large_image_that_winch_refuses() {
    let dir = tempfile::tempdir().unwrap();
    let compiler = compiler(&dir);
    let large = image(&compiler, LARGE, "(func $again return_call $again)");
    let program = compiler
        .program(&large, Metering::Off, &owner(), |_| ())
        .await
        .unwrap();
    assert!(is_optimized(&compiler, &program));
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn under_virtual_time_winch_compiles_what_it_can_and_a_limit_of_fuel_takes_cranelift() {
    let dir = tempfile::tempdir().unwrap();
    let compiler = compiler(&dir);
    let plain = image(&compiler, 10, "");
    let beyond_winch = image(&compiler, 20, "(func $again return_call $again)");
    for (image, metering, engine) in [
        (&plain, Metering::Virtual, Engines::quick as Choice),
        (&beyond_winch, Metering::Virtual, Engines::flavor),
        (&plain, Metering::On, Engines::flavor),
    ] {
        let program = compiler
            .program(image, metering, &owner(), |_| ())
            .await
            .unwrap();
        assert!(Arc::ptr_eq(
            &program.code().flavor,
            &engine(&compiler.engines, metering, Calls::Single).unwrap()
        ));
    }
}

#[cfg(target_arch = "x86_64")]
#[tokio::test]
async fn under_virtual_time_both_compilers_count_the_same_instructions() {
    let guest = r#"(module (memory 1) (table 8 funcref) (func $nothing)
        (func (export "run") (local $n i32)
            (loop $again
                (memory.fill (i32.const 0) (i32.const 7) (local.get $n))
                (memory.copy (i32.const 1000) (i32.const 0) (local.get $n))
                (table.copy (i32.const 0) (i32.const 4) (i32.const 4))
                (if (i32.and (local.get $n) (i32.const 1)) (then (call $nothing)))
                (br_if $again (i32.lt_u (local.tee $n (i32.add (local.get $n) (i32.const 1))) (i32.const 100))))))"#;
    let engines = Engines::new(1, 1 << 20, Slicing::Fuel, Interfaces::default());
    let mut left = Vec::new();
    for choice in [Engines::quick as Choice, Engines::flavor] {
        let engine = &choice(&engines, Metering::Virtual, Calls::Single)
            .unwrap()
            .engine;
        let module = wasmtime::Module::new(engine, guest).unwrap();
        let mut store = wasmtime::Store::new(engine, ());
        store.set_fuel(1_000_000).unwrap();
        let instance = wasmtime::Instance::new_async(&mut store, &module, &[])
            .await
            .unwrap();
        instance
            .get_typed_func::<(), ()>(&mut store, "run")
            .unwrap()
            .call_async(&mut store, ())
            .await
            .unwrap();
        left.push(store.get_fuel().unwrap());
    }
    assert!(left[0] == left[1] && left[0] < 999_000, "{left:?}");
}

#[cfg(unix)]
#[tokio::test]
async fn runtimes_share_a_cache_and_replace_its_damaged_code() {
    let dir = tempfile::tempdir().unwrap();
    let options = WasmOptions {
        code_cache: Some(dir.path().join("code")),
        ..WasmOptions::default()
    };
    let compiles = async || {
        let engines = Arc::new(Engines::new(
            1,
            1 << 20,
            Slicing::Fuel,
            Interfaces::default(),
        ));
        let compiler = Arc::new(Compiler::new(
            None,
            Some(dir.path().join("unloaded")),
            Arc::new(ImageStore::open(None, None).unwrap()),
            engines,
            &options,
            &Budgets::default(),
        ));
        let large = image(&compiler, LARGE, "");
        let was_slow = Cell::new(false);
        compiler
            .program(&large, Metering::On, &owner(), |_| was_slow.set(true))
            .await
            .unwrap();
        // Other runtimes may still have the image.
        compiler.remove_code(&large.digest);
        was_slow.get()
    };
    assert_eq!([compiles().await, compiles().await], [true, false]);
    for file in std::fs::read_dir(dir.path().join("code")).unwrap() {
        std::fs::File::options()
            .write(true)
            .open(file.unwrap().path())
            .unwrap()
            .set_len(100)
            .unwrap();
    }
    assert_eq!([compiles().await, compiles().await], [true, false]);
}

#[tokio::test]
async fn stored_code_is_not_used_by_a_runtime_that_converts_the_program() {
    #[derive(Debug)]
    struct Breaking;
    impl ApplicationFormat for Breaking {
        fn media_type(&self) -> &'static str {
            "breaking+config"
        }
        fn handler(&self) -> &'static str {
            "breaking"
        }
        fn load(
            &self,
            _: &ApplicationSource<'_>,
        ) -> Result<Application, Box<dyn std::error::Error + Send + Sync>> {
            Err("it has no applications".into())
        }
        fn adapt(&self, program: &[u8]) -> Option<Vec<u8>> {
            Some(program[..program.len() - 1].to_vec())
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let plain = compiler(&dir);
    let mut converting = compiler(&dir);
    Arc::get_mut(&mut converting)
        .unwrap()
        .formats
        .push(Arc::new(Breaking));
    assert!(
        plain
            .program(&image(&plain, 10, ""), Metering::On, &owner(), |_| ())
            .await
            .is_ok()
    );
    assert!(
        converting
            .program(&image(&converting, 10, ""), Metering::On, &owner(), |_| ())
            .await
            .is_err()
    );
}

#[test]
fn compiler_threads_exit_after_the_compilation_and_free_their_state() {
    thread_local! {
        static HELD: Cell<Option<mpsc::Sender<()>>> = const { Cell::new(None) };
    }
    let (held, freed) = mpsc::channel::<()>();
    machine_code::on_own_threads(2, 0, &AtomicU64::default(), move || HELD.set(Some(held)))
        .unwrap();
    assert_eq!(
        freed.recv_timeout(Duration::from_mins(1)),
        Err(mpsc::RecvTimeoutError::Disconnected)
    );
}

#[cfg(all(target_arch = "x86_64", target_os = "linux"))]
#[tokio::test]
async fn optimizing_frees_the_quick_code_and_leaves_only_a_mapped_file() {
    let dir = tempfile::tempdir().unwrap();
    let compiler = compiler(&dir);
    let (job, _) = compiler
        .read(
            Engines::flavor,
            image(&compiler, 10, "").digest,
            Metering::Off,
            owner(),
        )
        .unwrap();
    let program = compiler
        .quick_program(&job, &Supervisor::default())
        .unwrap();
    let quick = Arc::downgrade(&program.code());
    compiler.optimize_later(&program, namespace()).await;
    assert!(is_optimized(&compiler, &program) && quick.upgrade().is_none());
    let mapped = std::fs::read_to_string("/proc/self/maps").unwrap();
    assert!(
        mapped.contains(dir.path().file_name().unwrap().to_str().unwrap()),
        "the code is a copy in memory"
    );
}

#[cfg(target_arch = "x86_64")]
#[test]
fn a_trap_in_quick_code_names_its_functions() {
    let dir = tempfile::tempdir().unwrap();
    let compiler = compiler(&dir);
    let traps = image(
        &compiler,
        10,
        r#"(func $gives_up unreachable) (func $tries (export "run") call $gives_up)"#,
    );
    let flavor = compiler
        .engines
        .quick(Metering::Off, Calls::Single)
        .unwrap();
    let code = MachineCode::compile(
        flavor.settings,
        &compiler.contents(&traps.digest).unwrap().0,
        0,
        None,
        &AtomicU64::default(),
    )
    .unwrap();
    let Ok(Compiled::Module(module)) = code.load(&flavor.engine) else {
        panic!("the module does not load")
    };
    let mut store = wasmtime::Store::new(&flavor.engine, ());
    store.set_epoch_deadline(1);
    let instance = wasmtime::Instance::new(&mut store, &module, &[]).unwrap();
    let run = instance
        .get_typed_func::<(), ()>(&mut store, "run")
        .unwrap();
    let stack = format!("{:?}", run.call(&mut store, ()).unwrap_err());
    assert!(
        stack.contains("!gives_up") && stack.contains("!tries"),
        "{stack}"
    );
}
