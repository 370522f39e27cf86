;; The image coracle.dev/examples/runaway:v1. It never exits, and leaks memory up to 256 MiB.
(module
  (memory (export "memory") 1 4096)
  (func (export "_start")
    (local $steps i32)
    (loop $forever
      (local.set $steps (i32.const 100000))
      (loop $compute
        (local.set $steps (i32.sub (local.get $steps) (i32.const 1)))
        (br_if $compute (local.get $steps)))
      (drop (memory.grow (i32.const 1)))
      (br $forever))))
