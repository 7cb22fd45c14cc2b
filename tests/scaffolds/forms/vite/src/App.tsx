import { useActionState } from 'react'
import './App.css'

export default function App() {
  const [message, action] = useActionState((_: string, form: FormData) => `Saved ${form.get('text')}`, '')
  return (
    <form action={action}>
      <input name="text" /> <button>Save</button> <p>{message}</p>
    </form>
  )
}
