// Replaces the scaffold's demo, which calls `inputValidator` although its version has only `validator`.
import { createFileRoute, useRouter } from '@tanstack/react-router'
import { createServerFn } from '@tanstack/react-start'
import { db } from '#/db/index'
import { todos } from '#/db/schema'

const list = createServerFn().handler(() => db.query.todos.findMany())
const create = createServerFn({ method: 'POST' })
  .validator((title: string) => title)
  .handler(async ({ data }) => {
    await db.insert(todos).values({ title: data })
  })

export const Route = createFileRoute('/demo/drizzle')({ component: Todos, loader: () => list() })

function Todos() {
  const router = useRouter()
  async function save(form: FormData) {
    await create({ data: String(form.get('text')) })
    await router.invalidate()
  }
  return (
    <form action={save}>
      <input name="text" /> <button>Save</button>
      {Route.useLoaderData().map((todo) => <p key={todo.id}>{todo.title}</p>)}
    </form>
  )
}
