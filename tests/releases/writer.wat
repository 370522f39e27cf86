;; Writes "replicated" to the file `note` in each of its directories.
(module
  (import "wasi_snapshot_preview1" "path_open" (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_sync" (func $sync (param i32) (result i32)))
  (memory (export "memory") 1)
  (data (i32.const 0) "\20\00\00\00\0b\00\00\00")
  (data (i32.const 16) "note")
  (data (i32.const 32) "replicated\n")
  (func (export "_start") (local $directory i32)
    (loop $next
      (if (i32.eqz (call $open (local.get $directory) (i32.const 0) (i32.const 16) (i32.const 4) (i32.const 1) (i64.const 80) (i64.const 0) (i32.const 0) (i32.const 8)))
        (then
          (drop (call $write (i32.load (i32.const 8)) (i32.const 0) (i32.const 1) (i32.const 12)))
          (drop (call $sync (i32.load (i32.const 8))))))
      (local.set $directory (i32.add (local.get $directory) (i32.const 1)))
      (br_if $next (i32.lt_u (local.get $directory) (i32.const 16))))))
