;; A library whose answers show its settings: only a shared instance counts on, and only a timeout ends `spin`.
(component
  (core module $counter
    (global $count (mut i32) (i32.const 0))
    (func (export "next") (result i32)
      (global.set $count (i32.add (global.get $count) (i32.const 1)))
      (global.get $count))
    (func (export "spin") (loop (br 0))))
  (core instance $counter (instantiate $counter))
  (func (export "next") (result u32) (canon lift (core func $counter "next")))
  (func (export "spin") (canon lift (core func $counter "spin"))))
